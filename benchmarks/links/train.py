"""The program of each host.

It calls only torch and the baselines, so ``localsgd wrap`` gets an ordinary program with DDP.
"""

from __future__ import annotations

import argparse
import json
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from importlib import import_module
from itertools import islice, pairwise
from pathlib import Path
from statistics import fmean, median
from typing import Any

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.algorithms.ddp_comm_hooks import powerSGD_hook
from torch.nn.parallel import DistributedDataParallel
from torch.optim import Optimizer
from torch.optim.lr_scheduler import LambdaLR

from benchmarks.links import sides
from benchmarks.links.clock import PassClock
from benchmarks.links.sides import Side, Training
from benchmarks.links.task import (
    TASKS,
    Task,
    batches,
    held_out_loss,
    new_model,
    take_pass,
    take_step,
)
from benchmarks.pace.peers import post_local, torchft_diloco


@contextmanager
def distributed(
    side: Side, model: nn.Module, optimizer: Optimizer
) -> Iterator[tuple[nn.Module, Optimizer]]:
    """The module and the optimizer for the loop. All hosts start from the same weights."""
    if side.method == sides.ONE_MACHINE:
        yield model, optimizer
    elif side.method == sides.POST_LOCAL:
        with post_local(model, optimizer, period=side.period) as stepping:
            yield model, stepping
    elif side.method == sides.TORCHFT:
        with torchft_diloco(
            model,
            optimizer,
            period=side.period,
            outer_lr=side.outer_lr,
            outer_momentum=side.outer_momentum,
            fragments=side.fragments,
            delay=side.delay,
            alpha=side.alpha,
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
    if side.method == sides.POWER_SGD:
        state = powerSGD_hook.PowerSGDState(
            None, side.rank, side.start, batch_tensors_with_same_shape=True
        )
        ddp.register_comm_hook(state, powerSGD_hook.powerSGD_hook)
    return ddp


class BareCopy:
    """A second model, which no method wraps. Its passes have the batch of one of two hosts."""

    def __init__(self, task: Task, seed: int) -> None:
        self._model = new_model(task, seed)
        self._batches = batches(task, seed, task.batch // 2)
        self._clock = PassClock(self._model)

    def take_pass(self) -> None:
        self._model.zero_grad()
        take_pass(self._model, next(self._batches), self._clock)

    def compare(self, clock: PassClock) -> float:
        """That clock's passes relative to these, except for the first, which allocates memory."""
        return sum(clock.passes_s[1:]) / sum(self._clock.passes_s[1:])


def add_busy_loop(model: nn.Module, seconds: float) -> None:
    """Wastes processor time within each backward pass, where a communication hook would run."""

    def spin(param: torch.Tensor) -> None:
        end_s = time.thread_time() + seconds
        while time.thread_time() < end_s:
            pass

    params = [*model.parameters()]
    # type: torch does not annotate it
    params[len(params) // 2].register_post_accumulate_grad_hook(spin)  # type: ignore[no-untyped-call]


def train(training: Training) -> dict[str, Any]:
    """Returns this host's fields of a ``Run``. Its time begins before the optimizer is created."""
    task = TASKS[training.task]
    side = training.side
    is_single = side.method == sides.ONE_MACHINE
    model = new_model(task, training.seed)
    clock = PassClock(model)
    bare_copy = BareCopy(task, training.seed) if training.has_bare_copy else None
    if training.busy_s:
        add_busy_loop(model, training.busy_s)
    data = [*islice(batches(task, training.seed, side.batch or task.batch), training.steps)]
    if not is_single:
        data = [batch.chunk(dist.get_world_size())[dist.get_rank()] for batch in data]
        dist.barrier()

    times = [time.perf_counter()]
    optimizer = torch.optim.AdamW(model.parameters(), side.lr, fused=True)
    schedule = LambdaLR(optimizer, lambda step: task.schedule(step, training.steps))
    with distributed(side, model, optimizer) as (module, stepping):
        for batch in data:
            take_step(module, stepping, batch, clock)
            schedule.step()
            if bare_copy:
                bare_copy.take_pass()
            times.append(time.perf_counter())
        saved = {name: values.clone() for name, values in model.state_dict().items()}
        seconds = time.perf_counter() - times[0]

    step_s = median(end - begin for begin, end in pairwise(times))
    run: dict[str, Any] = {
        "seconds": round(seconds, 2),
        "step_s": round(step_s, 4),
        "pass_s": [round(fmean(clock.passes_s), 5)],
        "over_bare": [round(bare_copy.compare(clock), 4)] if bare_copy else [],
    }
    if training.steps != sides.TIMED_STEPS and (is_single or dist.get_rank() == 0):
        loaded = new_model(task, training.seed)
        loaded.load_state_dict(saved)
        run["loss"] = round(held_out_loss(task, loaded), 5)
    return run


def merged(of_hosts: Sequence[dict[str, Any]]) -> dict[str, Any]:
    """The fields of a ``Run``, from those of the hosts that took part in it."""
    return of_hosts[0] | {
        "seconds": max(run["seconds"] for run in of_hosts),
        "pass_s": [pass_s for run in of_hosts for pass_s in run["pass_s"]],
        "over_bare": [quotient for run in of_hosts for quotient in run["over_bare"]],
    }


def share_of(host: int, trainings: Sequence[Training]) -> list[Training]:
    """Divides trainings of one machine so that both hosts stay busy, as with the other methods."""
    if trainings[0].side.method != sides.ONE_MACHINE:
        return list(trainings)
    loads = [0, 0]
    hosts = {}
    for training in sorted(trainings, key=lambda each: -each.steps * each.side.batch):
        hosts[training] = loads.index(min(loads))
        loads[hosts[training]] += training.steps * training.side.batch
    return [training for training in trainings if hosts[training] == host]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("result", type=Path)
    parser.add_argument("trainings", type=json.loads)
    given = parser.parse_args()
    # The first optimizer would import it, while the clock runs.
    import_module("torch._dynamo")
    torch.set_flush_denormal(True)
    dist.init_process_group("gloo")
    trainings = [*map(Training.from_json, given.trainings)]
    runs = {training: train(training) for training in share_of(dist.get_rank(), trainings)}
    of_hosts: list[Any] = [None, None]
    dist.all_gather_object(of_hosts, runs)
    if dist.get_rank() == 0:
        parts = [[host[each] for host in of_hosts if each in host] for each in trainings]
        given.result.write_text(json.dumps([*map(merged, parts)]))
    dist.barrier()
    # Otherwise gloo's threads can abort the process while Python exits.
    dist.destroy_process_group()


if __name__ == "__main__":
    main()
