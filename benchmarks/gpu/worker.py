"""A process of one part: ``python -m benchmarks.gpu.worker DEVICE SIZE PART``."""

from __future__ import annotations

import os
import sys

import torch
import torch.distributed as dist

from benchmarks.gpu import alone, hosts
from benchmarks.gpu.gpt import SIZES
from benchmarks.gpu.parts import SIMULATED, find_accelerator

ON_TWO_HOSTS = {
    "steps": hosts.time_steps,
    "rounds": hosts.time_rounds,
    "wrap": hosts.time_wrap,
    "torchft": hosts.time_torchft,
}
ALONE = {"codecs": alone.time_codecs, "jax": alone.time_jax}
# Begins a line of the log with seconds and a name.
FIGURE = "measured"


def main(kind: str, size: str, part: str) -> None:
    find_accelerator(kind)
    torch.accelerator.set_device_index(0)
    if part in ON_TWO_HOSTS:
        # gloo takes the tensors of real GPUs, and NCCL refuses ranks that share one.
        dist.init_process_group("cpu:gloo,sim:simccl" if kind == SIMULATED else "gloo")
    for name, seconds in (ON_TWO_HOSTS | ALONE)[part](SIZES[size], torch.device(kind, 0)):
        if os.environ.get("RANK", "0") == "0":
            print(f"\n{FIGURE} {seconds} {name}")
    if part in ON_TWO_HOSTS:
        dist.barrier()


if __name__ == "__main__":
    main(*sys.argv[1:])
