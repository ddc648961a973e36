"""The task of the benchmark, its jobs, and the rows of its table."""

from __future__ import annotations

import logging
import multiprocessing
import os
from collections.abc import Callable, Iterable, Mapping
from concurrent.futures import ProcessPoolExecutor
from functools import cache, partial
from multiprocessing.process import BaseProcess
from typing import Any

import chars

from localsgd import Arena, Communicator, codecs, lr, optim
from localsgd.comm.communicator import Array
from testbed.sites import off_main

SITES, PERIOD, BATCH, SAMPLES = 4, 32, 32, 65_536
OUTER: dict[str, Any] = {"outer_lr": 0.7, "outer_momentum": 0.5}
CODEC = codecs.E3M0()

# Jobs are forks of a process that has loaded the libraries, so that a killed one is soon replaced.
_CONTEXT = multiprocessing.get_context("forkserver")
_CONTEXT.set_forkserver_preload(
    ["benchmarks.sites.rival", "benchmarks.sites.faults", "obstore", "boto3", "torch"]
)


def row(what: str, ours: str, theirs: str = "", goal: str = "", met: bool | None = None) -> str:
    verdict = "" if met is None else "met" if met else "**missed**"
    return f"| {what} | {ours} | {theirs} | {goal} | {verdict} |"


@cache
def windows() -> Array:
    """The training samples of ``examples/chars.py``, evenly spread over its text."""
    found = chars.windows_of(chars.read_modules(chars.LEARNT))
    return found[:: len(found) // SAMPLES][:SAMPLES]


def held_out_loss(params: Mapping[str, Array]) -> float:
    """Bits per character."""
    found = chars.windows_of(chars.read_modules(chars.HELD_OUT))[::4]
    return chars.bits(params, found) / len(found)


def network(seed: int, comm: Communicator) -> tuple[Arena, optim.AdamW]:
    params = Arena(chars.start_values(seed), comm)
    return params, optim.AdamW(params, lr=3e-3)


def rate(length: int) -> lr.Rate:
    return lr.linear(length, 1.0, 0.0)


def in_parallel[T](work: Callable[[Any], T], items: Iterable[Any]) -> list[T]:
    """As ``map``, on up to four cores, for work on a simulated clock."""
    cores, context = min(4, os.cpu_count() or 1), multiprocessing.get_context("spawn")
    with ProcessPoolExecutor(cores, context) as pool:
        return [*pool.map(partial(_quietly, work), items)]


def _quietly[T](work: Callable[[Any], T], item: Any) -> T:
    logging.getLogger("localsgd").setLevel(logging.ERROR)
    return off_main(partial(work, item))


def start(job: Callable[..., None], environment: Mapping[str, str], *args: object) -> BaseProcess:
    process = _CONTEXT.Process(target=_run, args=(job, environment, *args), daemon=True)
    process.start()
    return process


def _run(job: Callable[..., None], environment: Mapping[str, str], *args: object) -> None:
    os.environ.update(environment)
    logging.getLogger("localsgd").setLevel(logging.ERROR)
    job(*args)
