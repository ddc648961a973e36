"""The program of each host: trains with some sides in turn.

It calls only torch and the peers, so ``localsgd wrap`` gets an ordinary program with DDP.
"""

from __future__ import annotations

import argparse
import json
import time
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from itertools import islice
from pathlib import Path
from statistics import fmean
from typing import Any

import torch
import torch.distributed as dist
import transformers
from torch import Tensor, nn
from torch.distributed.algorithms.ddp_comm_hooks import default_hooks, powerSGD_hook
from torch.nn.parallel import DistributedDataParallel
from torch.optim import Optimizer

from benchmarks.links import sides
from benchmarks.links import task as tasks
from benchmarks.links.sides import Side, Training
from benchmarks.links.task import Task

_SNAPSHOT_STEPS = 16
_CHECK_STEPS = 32


@contextmanager
def distributed(side: Side, model: nn.Module, optimizer: Optimizer) -> Iterator[tuple[Any, Any]]:
    """The module and the optimizer for the loop. All hosts start from the same weights."""
    if side.method == sides.ALONE:
        yield model, optimizer
    elif side.method in (sides.POST_LOCAL, sides.TORCHFT):
        from benchmarks.pace.peers import post_local, torchft_diloco

        rate, momentum = side.outer
        # Each fragment's round may take half of the time until the next one.
        streaming = {"fragments": 2, "delay": side.period // 4}
        with (
            post_local(model, optimizer, period=side.period)
            if side.method == sides.POST_LOCAL
            else torchft_diloco(
                model,
                optimizer,
                period=side.period,
                outer_lr=rate,
                outer_momentum=momentum,
                **streaming,
            )
        ) as stepping:
            yield model, stepping
    else:
        yield _with_ddp(side, model), optimizer


def _with_ddp(side: Side, model: nn.Module) -> DistributedDataParallel:
    # Small buckets overlap the backward pass. PowerSGD gets one, since each costs latencies.
    bucket_mb = 100 if side.method == sides.POWER_SGD else 2
    ddp = DistributedDataParallel(
        model, bucket_cap_mb=bucket_mb, forward_sync_buffers=False, init_sync=False
    )
    if side.method == sides.BFLOAT16:
        # Under its own name, DDP accepts it only with NCCL.
        ddp.register_comm_hook(
            None, lambda group, bucket: default_hooks.bf16_compress_hook(group, bucket)
        )
    if side.method == sides.POWER_SGD:
        state = powerSGD_hook.PowerSGDState(
            None, side.size, side.start, batch_tensors_with_same_shape=True
        )
        ddp.register_comm_hook(state, powerSGD_hook.powerSGD_hook)
    return ddp


class ForwardClock:
    """Shows the speed of the machine, by the processor time of a model's forward passes."""

    def __init__(self, model: nn.Module) -> None:
        self._seconds: list[float] = []
        model.register_forward_pre_hook(lambda *_: self._seconds.append(-time.thread_time()))
        model.register_forward_hook(lambda *_: self._end())

    def _end(self) -> None:
        self._seconds[-1] += time.thread_time()

    def mean_s(self) -> float:
        """Over all hosts, without the first pass. Collective."""
        total = torch.tensor(fmean(self._seconds[1:]))
        dist.all_reduce(total)
        return float(total) / dist.get_world_size()


def train(task: Task, training: Training) -> dict[str, Any]:
    """Returns the fields of a ``Run``. Evaluations are not timed."""
    side = training.side
    model = tasks.new_model(task)
    clock = ForwardClock(model)
    optimizer = torch.optim.AdamW(model.parameters(), training.rate, fused=True)
    schedule = torch.optim.lr_scheduler.LambdaLR(optimizer, tasks.rate_factor)
    rows = side.rows or task.batch
    batches = tasks.batches(task, training.seed, dist.get_rank(), dist.get_world_size(), rows)
    seconds = []
    snapshots: dict[int, Mapping[str, Tensor]] = {}
    losses: dict[int, float] = {}
    with distributed(side, model, optimizer) as (module, stepping):
        dist.barrier()
        for step, batch in enumerate(islice(batches, training.steps), 1):
            begin_s = time.perf_counter()
            tasks.take_step(module, stepping, batch)
            schedule.step()
            seconds.append(round(time.perf_counter() - begin_s, 5))
            if training.target is None or step % max(_SNAPSHOT_STEPS, side.period):
                continue
            snapshots[step] = {name: param.data.clone() for name, param in model.named_parameters()}
            if step >= task.steps and step % _CHECK_STEPS == 0:
                losses[step] = _loss_of_first(task, snapshots[step])
                if losses[step] <= training.target:
                    break
    # Back to the last snapshot that lacks the loss.
    for step in sorted(snapshots, reverse=True):
        if step not in losses:
            losses[step] = _loss_of_first(task, snapshots[step])
        if losses[step] > (training.target or 0):
            break
    return {"forward_s": clock.mean_s(), "seconds": seconds, "losses": sorted(losses.items())}


def _loss_of_first(task: Task, weights: Mapping[str, Tensor]) -> float:
    """That of the first host's model, which a program would save. Collective."""
    loss = torch.tensor(tasks.held_out_loss(task, weights) if dist.get_rank() == 0 else 0.0)
    dist.all_reduce(loss)
    return float(loss.nan_to_num(torch.inf))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("result", type=Path)
    parser.add_argument("task", choices=tasks.TASKS)
    parser.add_argument("trainings", type=json.loads)
    given = parser.parse_args()
    transformers.logging.set_verbosity_error()
    transformers.logging.disable_progress_bar()
    torch.set_flush_denormal(True)
    dist.init_process_group("gloo")
    trainings = [Training(Side(*side), *rest) for side, *rest in given.trainings]
    results = [train(tasks.TASKS[given.task], training) for training in trainings]
    if dist.get_rank() == 0:
        given.result.write_text(json.dumps(results))
    dist.barrier()


if __name__ == "__main__":
    main()
