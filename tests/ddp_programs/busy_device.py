"""Trains with DDP on the CPU, and then on the tests' accelerator in the way that it is given."""

import os
import sys
import time
from pathlib import Path

import torch
import torch.distributed as dist
from torch.nn.parallel import DistributedDataParallel

sys.path.append(str(Path(__file__).parents[1]))
from localsgd.torch.gradients import device_codec
from support.accelerator import BACKEND, KIND, SIM, device_of
from support.busy_training import Exact, assert_same_bits, batches_for, train, weights_of
from support.graphs import capturing

WAY, RANK = sys.argv[1], int(os.environ["RANK"])
# On a GPU the first matrix is divided into pieces, and the equal ones are one launch.
SHAPES = [(50 if SIM else 5003, 1001), (64, 96), (64, 96), (777, 16), (513,)]


class Compilable(Exact):
    def distance(self, weight, target):
        return ((weight - target).square() * 0.5).sum()


def trained(device, way):
    model = (Compilable() if WAY == "compile" else Exact(SHAPES)).to(device)
    wrapper = DistributedDataParallel(model, bucket_cap_mb=1)
    if way == "compile":
        wrapper = torch.compile(wrapper, mode="reduce-overhead")
    optimizer = torch.optim.SGD(model.parameters(), lr=0.25)
    batches, counter = batches_for(model, RANK), torch.zeros(1, device=device)
    train(wrapper, optimizer, batches, range(11))
    # A round begins in step 12. It ends when rank 1 has come, and rank 0 would then be capturing.
    time.sleep(0.2 * (way == "capture" and RANK == 1))
    train(wrapper, optimizer, batches, [11])
    if way == "capture" and RANK == 0:
        with capturing(torch.Stream(device)):
            counter += 1
            time.sleep(0.7)
    for _ in range(3 * (way == "compile")):
        # This records another graph.
        with torch.no_grad():
            wrapper(batches[0]).item()
    train(wrapper, optimizer, batches, range(12, 22))
    return weights_of(model)


# Ranks with and without Triton's kernels must stay equal.
os.environ["LOCALSGD_KERNELS"] = "1" if WAY == "kernels" and RANK == 0 else "0"
# NCCL refuses ranks that share a GPU.
dist.init_process_group(
    f"cpu:gloo,{KIND}:{BACKEND}" if torch.accelerator.device_count() > 1 else "gloo"
)
assert_same_bits(trained(device_of(RANK), WAY), trained("cpu", "plain"))
if WAY == "kernels" and RANK == 0 and KIND == "cuda":
    assert device_codec._CHECKED and not device_codec._FAILED
if WAY == "compile":
    from torch._inductor.cudagraph_trees import get_manager

    assert get_manager(device_of(RANK).index).new_graph_id().id > 0
dist.barrier()
