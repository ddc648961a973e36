"""One training after the other in one process, for ``Program``s of numpy and PyTorch."""

from __future__ import annotations

import gc
import os
import threading
import tracemalloc
from contextlib import contextmanager
from weakref import ref

import numpy as np

from localsgd import every, lr, run_threads
from localsgd.comm.groups import group
from localsgd.comm.meeting import handshake
from support.by_hand import ASYNCHRONOUS, GOSSIP, METHODS

SYNCHRONOUS = [method for method in METHODS if method not in ASYNCHRONOUS]


@contextmanager
def without_collecting():
    gc.disable()
    try:
        yield
    finally:
        gc.enable()


def trial(kind, comm, method, folder):
    """Trains with all that could keep a training alive; returns weak references to its parts."""
    program = kind(comm, method, folder, by_hand=False)
    options = {} if method in GOSSIP else {"buffers": program.make_buffers()}
    options |= {} if method in (*GOSSIP, "SCAFFOLD") else {"state": "mean"}
    training = program.start(rate=lr.cosine(20), **options)
    saves = kind.package.Checkpoints(folder, program.parts(), comm, when=every(1))
    kind.package.Survival(training, saves)
    program.finish(5)
    saves.save(5)
    saves.close()
    averager = getattr(training.averager, "averager", training.averager)
    arenas = averager.rule.trained.known.whole
    return [ref(each) for each in (training, training.optim, averager, saves, *arenas)]


def check_freed(kind, method, folder):
    def work(comm):
        return [each() for each in trial(kind, comm, method, folder) if each() is not None]

    with without_collecting():
        assert run_threads(3, work, hosts="2+1", fault_tolerant=True) == [[]] * 3


def resources():
    """Threads, open files, mappings of shared memory, and Python's memory in MiB."""
    # These have a fixed size, but take hundreds of trainings to fill.
    for cached in (group._words, handshake._digest_of):
        cached.cache_clear()
    with open("/proc/self/maps") as maps:
        shared = sum("memfd:" in line for line in maps)
    files = len(os.listdir("/proc/self/fd"))
    # A training allocates nothing this large, but Python now and then resizes a table of its own.
    sizes = (trace.size for trace in tracemalloc.take_snapshot().traces)
    mebibytes = sum(size for size in sizes if size < 2**19) / 2**20
    return np.array([threading.active_count(), files, shared, mebibytes])


def growth_in_a_sweep(kind, trials, folder):
    """How much ``resources`` grow after each method has been used once."""

    def work(comm):
        found = []
        for count in (len(SYNCHRONOUS), trials):
            for number in range(count):
                trial(
                    kind, comm, SYNCHRONOUS[number % len(SYNCHRONOUS)], folder / f"{count}.{number}"
                )
            comm.barrier()
            # One rank, since each would count the memory in which the other measures.
            found.append(resources() if comm.rank == 0 else 0)
            comm.barrier()
        return found[1] - found[0]

    tracemalloc.start()
    try:
        with without_collecting():
            return run_threads(2, work, fault_tolerant=True)[0]
    finally:
        tracemalloc.stop()
