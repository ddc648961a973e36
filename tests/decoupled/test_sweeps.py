"""Many asynchronous trainings in one process leave nothing behind, without ``gc.collect()``."""

from __future__ import annotations

import gc
import os
import threading
import time
from weakref import ref

import numpy as np
import pytest

from localsgd import Arena, Checkpoints, DecoupledDiLoCo, every, optim, run_threads
from support.watchdog import WAIT_S
from support.workers import compute


def resources():
    """Threads, open files, and mappings of shared memory."""
    with open("/proc/self/maps") as maps:
        shared = sum("memfd:" in line for line in maps)
    return threading.active_count(), len(os.listdir("/proc/self/fd")), shared


@pytest.mark.parametrize("hosts", ["2", "1+1"])
def test_a_finished_training_frees_its_memory_threads_and_files(tmp_path, hosts):
    def trial(comm):
        params = Arena({"a": np.zeros(9), "b": np.zeros(9)}, comm)
        training = DecoupledDiLoCo(optim.AdamW(params, lr=0.1), 2, 2, staleness=10**9)
        saves = Checkpoints(tmp_path, {"training": training}, comm, when=every(3))
        for step in range(1, 5):
            params.grad.flat[:] = 1
            training.step()
            saves.after(step)
        training.flush()
        saves.close()
        return [ref(params), ref(training.averager), ref(training.averager.rule.part.mirror.shared)]

    def body(comm):
        comm.barrier()
        before = resources() if comm.rank == 0 else None
        comm.barrier()
        made.extend([each for _ in range(3) for each in trial(comm)])
        comm.barrier()
        # The background threads end by themselves, a moment later.
        end = time.monotonic() + WAIT_S / 2
        while before and (any(each() for each in made) or np.greater(resources(), before).any()):
            assert time.monotonic() < end, ([each() for each in made], before, resources())
            compute()
        comm.barrier()

    made = []
    gc.disable()
    try:
        run_threads(2, body, hosts=hosts, deadline_s=WAIT_S)
    finally:
        gc.enable()
