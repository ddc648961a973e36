"""The program of each host: trains with some sides in turn, and times bare steps between them.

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

from benchmarks.links import sides, task
from benchmarks.links.sides import Side

_BARE_STEPS = 12
_SNAPSHOT_STEPS = 16
_CHECK_STEPS = 64
# A side that needs longer is slower than one machine that takes DDP's steps.
_MOST_STEPS = 2 * task.STEPS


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
    # Four buckets overlap the backward pass. PowerSGD gets one, since each costs latencies.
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
        return _mean_of_hosts(fmean(self._seconds[1:]))


def _mean_of_hosts(seconds: float) -> float:
    total = torch.tensor(seconds)
    dist.all_reduce(total)
    return float(total) / dist.get_world_size()


def bare_step(given: argparse.Namespace) -> tuple[float, float]:
    """The seconds of a step without communication, and of its forward passes. Collective."""
    model = task.new_model()
    clock = ForwardClock(model)
    optimizer = task.new_optimizer(model)
    batches = task.batches(dist.get_rank(), dist.get_world_size(), given.bare_rows)
    task.take_step(model, optimizer, next(batches), given.passes)
    dist.barrier()
    begin_s = time.perf_counter()
    for batch in islice(batches, _BARE_STEPS):
        task.take_step(model, optimizer, batch, given.passes)
    return _mean_of_hosts((time.perf_counter() - begin_s) / _BARE_STEPS), clock.mean_s()


def train(side: Side, steps: int, given: argparse.Namespace) -> dict[str, Any]:
    """Takes these steps, and with a target as many more as it needs. Evaluations take no time."""
    model = task.new_model()
    clock = ForwardClock(model)
    optimizer = task.new_optimizer(model)
    schedule = torch.optim.lr_scheduler.LambdaLR(optimizer, task.rate_factor)
    batches = task.batches(dist.get_rank(), dist.get_world_size(), given.rows)
    seconds = []
    snapshots: dict[int, Mapping[str, Tensor]] = {}
    losses: dict[int, float] = {}
    with distributed(side, model, optimizer) as (module, stepping):
        dist.barrier()
        for step, batch in enumerate(batches, 1):
            begin_s = time.perf_counter()
            task.take_step(module, stepping, batch, given.passes)
            schedule.step()
            seconds.append(round(time.perf_counter() - begin_s, 5))
            if given.target is None:
                if step == steps:
                    break
                continue
            if step % max(_SNAPSHOT_STEPS, side.period) == 0:
                snapshots[step] = {name: it.clone() for name, it in model.state_dict().items()}
            if step >= steps and step % max(_CHECK_STEPS, side.period) == 0:
                losses[step] = _loss_of_first(snapshots[step])
                if losses[step] <= given.target or step >= _MOST_STEPS:
                    break
    # Back to the last snapshot that lacks the loss.
    for step in sorted(snapshots, reverse=True):
        if step not in losses:
            losses[step] = _loss_of_first(snapshots[step])
        if losses[step] > given.target or given.target == float("inf"):
            break
    return {"seconds": seconds, "losses": sorted(losses.items()), "forward_s": clock.mean_s()}


def _loss_of_first(weights: Mapping[str, Tensor]) -> float:
    """That of the first host's model, which a program would save. Collective."""
    loss = torch.tensor(task.held_out_loss(weights) if dist.get_rank() == 0 else 0.0)
    dist.all_reduce(loss)
    return float(loss)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("result", type=Path)
    parser.add_argument("runs", type=json.loads, help="pairs of a side and its least steps")
    parser.add_argument("--target", type=float, help="the held-out loss; without it, only time")
    parser.add_argument("--rows", type=int, default=task.BATCH, help="per step of all hosts")
    parser.add_argument("--bare-rows", type=int, default=task.BATCH, help="per bare step")
    parser.add_argument("--passes", type=int, default=1, help="per step")
    given = parser.parse_args()
    transformers.logging.set_verbosity_error()
    transformers.logging.disable_progress_bar()
    torch.set_flush_denormal(True)
    dist.init_process_group("gloo")
    results = []
    bare = [bare_step(given)]
    for side, steps in given.runs:
        result = train(Side(*side), steps, given)
        bare.append(bare_step(given))
        bare_s, forward_s = map(fmean, zip(*bare[-2:], strict=True))
        # The machine's speed also changes during a run.
        drift = result.pop("forward_s") / forward_s
        results.append(
            {**result, "bare_s": bare_s * (drift if given.bare_rows == given.rows else 1)}
        )
    if dist.get_rank() == 0:
        given.result.write_text(json.dumps(results))
    dist.barrier()


if __name__ == "__main__":
    main()
