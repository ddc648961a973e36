"""Divides long work among the cores of a rank that do not train.

A rank has the cores that it may run on, but no more than its share of the job's cores, and of a
container's quota. Work in the background leaves ``OMP_NUM_THREADS`` of them, or one, to the
training. ``LOCALSGD_THREADS`` sets the number of threads instead.
"""

from __future__ import annotations

import math
import os
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor, wait
from contextlib import suppress
from contextvars import copy_context
from functools import cache
from itertools import pairwise
from pathlib import Path

from ..communicator import Array
from ..waiting.waiter import is_in_background
from .control_groups import ENTRIES, MOUNTED, groups_of

# Less work than this takes about as long as waking a thread.
LEAST_VALUES = 1 << 17
# More threads than this are limited by the bandwidth of memory.
_MOST_THREADS = 8
_MACHINE = os.cpu_count() or 1
_RANKS_HERE = ("OMPI_COMM_WORLD_LOCAL_SIZE", "MPI_LOCALNRANKS", "LOCAL_WORLD_SIZE")
_QUOTA_FILES = {2: ("cpu.max",), 1: ("cpu.cfs_quota_us", "cpu.cfs_period_us")}


class _Host:
    """``ranks``: the most that a group has had here; not every launcher has a variable for that."""

    ranks = 1


def share_cores(ranks: int) -> None:
    """Records that so many processes of the job run on this host."""
    _Host.ranks = max(_Host.ranks, ranks)


def in_threads[T](work: Callable[[slice], T], count: int, *, least: int = LEAST_VALUES) -> list[T]:
    """Calls ``work`` for consecutive parts of ``range(count)``, side by side; returns the results.

    ``work`` must release the interpreter lock. A part has at least ``least`` items, or all.
    """
    parts = min(count // least, thread_count()) if count >= 2 * least else 1
    if parts == 1:
        return [work(slice(0, count))]
    own, *others = (slice(*it) for it in pairwise(count * n // parts for n in range(parts + 1)))
    started = [_start(work, part) for part in others]
    try:
        first = work(own)
    finally:
        wait(started)
    return [first, *(it.result() for it in started)]


def elementwise(function: Callable[..., object], *arrays: Array) -> None:
    """Calls a function of numpy for the same parts of arrays of shape ``(n,)``, side by side."""
    if arrays[0].size < 2 * LEAST_VALUES:
        function(*arrays)
    else:
        in_threads(lambda part: function(*(it[part] for it in arrays)), arrays[0].size)


def thread_count() -> int:
    """How many threads the caller may use, with its own."""
    if given := os.environ.get("LOCALSGD_THREADS"):
        if not given.isdecimal() or int(given) < 1:
            raise ValueError(f"LOCALSGD_THREADS must be a whole number above 0, got {given!r}")
        return int(given)
    allowed = _cores_of(0)
    ranks = max(_Host.ranks, *map(_number, _RANKS_HERE))
    # A launcher that binds each rank to its own cores has divided them already.
    is_bound = allowed * ranks <= _cores_of_launcher()
    cores = min(allowed if is_bound else allowed // ranks, _quota() // ranks)
    training = _number("OMP_NUM_THREADS") if is_in_background() else 0
    return max(1, min(cores - training, _MOST_THREADS))


def _cores_of(process: int) -> int:
    return len(os.sched_getaffinity(process))


@cache
def _cores_of_launcher() -> int:
    """The cores of the nearest ancestor that is not a rank; scripts may lie between the two."""
    process = os.getppid()
    try:
        while _is_rank(process):
            process = int(Path(f"/proc/{process}/stat").read_text().rpartition(")")[2].split()[1])
        return _cores_of(process)
    except OSError:
        return _MACHINE


def _is_rank(process: int) -> bool:
    try:
        variables = Path(f"/proc/{process}/environ").read_bytes().split(b"\0")
    except PermissionError:  # Slurm's launcher belongs to root
        return False
    return any(os.fsdecode(line.partition(b"=")[0]) in _RANKS_HERE for line in variables)


@cache
def _quota(entries: Path = ENTRIES, mounted: Path = MOUNTED) -> int:
    """How many cores the control groups of this process can keep busy."""
    cores = _MACHINE
    for version, folder in groups_of("cpu", entries, mounted):
        # A group without a quota has "max" or -1.
        with suppress(OSError, ValueError):
            text = " ".join((folder / name).read_text() for name in _QUOTA_FILES[version])
            quota, period = map(int, text.split())
            if quota > 0:
                cores = min(cores, math.ceil(quota / period))
    return cores


def _number(variable: str) -> int:
    text = os.environ.get(variable, "")
    return max(1, int(text)) if text.isdecimal() else 1


def _start[T](work: Callable[[slice], T], part: slice) -> Future[T]:
    try:
        # The context has numpy's settings for errors.
        return _pool(os.getpid()).submit(copy_context().run, work, part)
    except RuntimeError:
        # Python is ending, and a last round runs without further threads.
        done: Future[T] = Future()
        done.set_result(work(part))
        return done


@cache
def _pool(process: int) -> ThreadPoolExecutor:
    """One for each process, since a forked child does not have the threads."""
    return ThreadPoolExecutor(_MACHINE, "localsgd-round")
