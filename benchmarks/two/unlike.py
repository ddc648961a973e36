"""Trains a small GPT with ``by_speed=True``, while busy processes slow the second machine.

Arguments: the tokens, and the file for rank 0's results.
"""

from __future__ import annotations

import json
import subprocess
import sys
import time
from collections.abc import Iterable, Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from statistics import median
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor

from benchmarks.two.train import RANK, SIZE, WARMUP, model_of
from localsgd.torch import AutoSGD, ShardSampler, world

BATCH, CONTEXT, STEPS, LR, SLOWDOWNS = 48, 64, 48, 1e-3, (1, 2)
_HELD_OUT = 64


@contextmanager
def load(processes: int) -> Iterator[None]:
    """Busy loops, which inherit this process's core."""
    with ExitStack() as stack:
        for _ in range(processes):
            loop = stack.enter_context(subprocess.Popen([sys.executable, "-c", "while True: pass"]))
            stack.callback(loop.kill)
        yield


def adamw(model: Any) -> torch.optim.Optimizer:
    return torch.optim.AdamW(model.parameters(), LR, fused=True)


def steps(model: Any, optimizer: Any, batches: Iterable[Tensor]) -> list[tuple[float, int]]:
    """The seconds and the samples of each step."""
    found, begin_s = [], time.perf_counter()
    for step, batch in enumerate(batches):
        for group in optimizer.param_groups:
            group["lr"] = LR * min((step + 1) / WARMUP, 1 - step / STEPS)
        optimizer.zero_grad()
        model(batch, labels=batch).loss.backward()
        optimizer.step()
        end_s = time.perf_counter()
        found.append((end_s - begin_s, len(batch)))
        begin_s = end_s
    return found


def measure(slowdown: int, rows: Tensor, held_out: Tensor) -> dict[str, Any]:
    """Each machine's time for a global batch, and then a training of both."""
    comm, apart, model = world(), model_of("medium").train(), model_of("medium").train()
    steps(apart, adamw(apart), [rows[:BATCH]])
    with load(slowdown - 1 if RANK else 0):
        comm.barrier()
        # The first machine takes more steps, so that it is busy while the second is timed.
        batches = [rows[:BATCH]] * (3 if RANK else 3 * slowdown)
        alone_s = comm.collect(median(it for it, _ in steps(apart, adamw(apart), batches)))
        with AutoSGD(adamw(model), model=model) as optimizer:
            sampler = ShardSampler(len(rows), BATCH // SIZE, by_speed=True)
            seconds, samples = zip(
                *steps(model, optimizer, (rows[it] for it in sampler)), strict=True
            )
    with torch.no_grad():
        own = held_out.chunk(SIZE)[RANK]
        loss = sum(comm.collect(model.eval()(own, labels=own).loss.item())) / SIZE
    return {"alone_s": alone_s, "seconds": seconds, "samples": samples, "loss": loss}


def main(tokens: Path, result: Path) -> None:
    torch.set_num_threads(1)
    dist.init_process_group("gloo")
    rows = torch.load(tokens) % model_of("medium").config.vocab_size
    held_out, rows = rows[:_HELD_OUT].view(-1, CONTEXT), rows[_HELD_OUT:].view(-1, CONTEXT)
    found = {it: measure(it, rows[: STEPS * BATCH], held_out) for it in SLOWDOWNS}
    if RANK == 0:
        result.write_text(json.dumps(found))
    dist.barrier()


if __name__ == "__main__":
    main(*map(Path, sys.argv[1:]))
