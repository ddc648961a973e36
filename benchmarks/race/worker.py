"""A worker of the race: trains the runs that it is given, and saves each result at once."""

from __future__ import annotations

import gc
import json
import math
import socket
import sys
import time
from pathlib import Path

import numpy as np
import torch
from torch import Tensor, nn

import localsgd
from benchmarks import peers
from benchmarks.race.methods import METHODS
from benchmarks.race.runs import CACHE, Curve, Entry, Run, save
from benchmarks.race.tasks import TASKS, Task, inner_optimizers, loss_of, rate
from testbed.launch import INTERFACE


def sent_bytes() -> int:
    """What this host's interface has sent, with all headers and acknowledgments."""
    for line in Path("/proc/self/net/dev").read_text().splitlines():
        name, _, counters = line.partition(":")
        if name.strip() == INTERFACE:
            return int(counters.split()[8])
    raise RuntimeError(f"{socket.gethostname()} has no {INTERFACE}; use python -m benchmarks.race")


def train(run: Run, task: Task) -> Curve:
    """Trains without a pause, and evaluates copies of the parameters afterwards. Collective."""
    comm, entry = localsgd.world(), run.entry
    torch.manual_seed(run.seed)
    model = task.model()
    inner = inner_optimizers(model, entry)
    marks = list(run.pace) or [
        entry.steps * (i + 1) // task.evaluations for i in range(task.evaluations)
    ]
    draws = torch.Generator().manual_seed(run.seed)
    order = torch.randperm(len(task.learn), generator=draws)
    shape = (entry.steps, comm.size, task.batch)
    batches = order[torch.arange(math.prod(shape)) % len(order)].view(shape)[:, comm.rank]
    seconds, counts, copies = [], [], []

    def mark() -> None:
        seconds.append(time.perf_counter())
        counts.append(sent_bytes())

    gc.collect()
    comm.barrier()
    mark()
    with METHODS[entry.method](model, inner, **entry.options) as training:
        if training.is_connecting:
            comm.barrier()
            seconds[0], counts[0] = time.perf_counter(), sent_bytes()
        groups = [group for optimizer in training.optimizers for group in optimizer.param_groups]
        for step in range(marks[-1]):
            for group in groups:
                group["lr"] = entry.lr * rate(step, entry.steps)
            for optimizer in training.optimizers:
                optimizer.zero_grad()
            loss_of(training.module, task.learn[batches[step]]).backward()  # type: ignore[no-untyped-call]
            nn.utils.clip_grad_norm_(model.parameters(), 1.0)
            for optimizer in training.optimizers:
                optimizer.step()
            if step + 1 in marks:
                mark()
                copies += [] if run.pace else [_flat(model)]
    comm.barrier()
    mark()
    losses = [_held_out_bits(model, task, copy) for copy in _means(copies)]
    times, totals = np.array(comm.collect(seconds)), np.array(comm.collect(counts))
    return Curve(
        [*marks, marks[-1]],
        (times[:, 1:] - times[:, :1]).max(axis=0).round(3).tolist(),
        (totals[:, 1:] - totals[:, :1]).mean(axis=0).round().tolist(),
        # A closing round does not change the mean.
        losses + losses[-1:],
        training.choice(),
    )


def _flat(model: nn.Module) -> Tensor:
    return torch.cat([param.detach().flatten() for param in model.parameters()])


def _means(copies: list[Tensor]) -> list[Tensor]:
    """Averages over the workers through files, since a slow link would take minutes. Collective."""
    comm = localsgd.world()
    paths = [CACHE.with_name(f"worker-{rank}.pt") for rank in range(comm.size)]
    torch.save(copies, paths[comm.rank])
    comm.barrier()
    means = [torch.stack(those).mean(0) for those in zip(*map(torch.load, paths), strict=True)]
    comm.barrier()
    paths[comm.rank].unlink()
    return means


@torch.no_grad()
def _held_out_bits(model: nn.Module, task: Task, values: Tensor) -> float:
    """The loss with these parameters, in bits per token. Collective."""
    comm, params = localsgd.world(), dict(model.named_parameters())
    parts = torch.split(values, [param.numel() for param in params.values()])
    for param, part in zip(params.values(), parts, strict=True):
        param.copy_(part.view_as(param))
    own = loss_of(model, task.held_out[comm.rank :: comm.size]).item()
    return round(float(np.mean(comm.collect(own))) / math.log(2), 4)


def main() -> None:
    runs = [Run(**{**run, "entry": Entry(**run["entry"])}) for run in json.loads(sys.argv[1])]
    comm = localsgd.world()
    torch.set_num_threads(1)
    peers.join_gloo()
    task = TASKS[runs[0].task]()
    # What the first step of a process loads would count against the first run.
    model = task.model()
    optimizer = inner_optimizers(model, runs[0].entry)[0]
    loss_of(model, task.learn[:1]).backward()  # type: ignore[no-untyped-call]
    optimizer.step()
    del model, optimizer
    for run in runs:
        curve = train(run, task)
        if comm.rank == 0:
            save({run.key: curve}, append=True)
            loss = f", loss {curve.losses[-1]:.3f}" if curve.losses else ""
            sent = f"{curve.sent_bytes[-1] / 1e6:.3g} MB"
            print(f"{run.key}: {curve.seconds[-1]:.1f} s, {sent}{loss} {curve.choice}", flush=True)
    peers.leave_gloo()


if __name__ == "__main__":
    main()
