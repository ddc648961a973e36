"""All workers of an asynchronous training end where the job cannot continue."""

from __future__ import annotations

import signal
import threading
import time
from typing import Any

import numpy as np
import pytest

from localsgd import Arena, Communicator, DecoupledDiLoCo, RankFailure, optim, run_threads
from support.watchdog import WAIT_S

# Its owner may be late on a busy machine.
pytestmark = pytest.mark.filterwarnings("ignore:fragment 0 must be merged")


def training(comm: Communicator) -> DecoupledDiLoCo:
    params = Arena({"w": np.zeros(3)}, comm)
    return DecoupledDiLoCo(optim.SGD(params, lr=0.1), 2, fragments=1)


def train_for_ever(comm: Communicator, end: Any) -> None:
    """``end(step)`` ends the last worker."""
    optimizer = training(comm)
    for step in range(10**9):
        if comm.rank == comm.size - 1 and end(step):
            return
        optimizer.step()


def fail(step: int) -> bool:
    if step == 5:
        raise KeyError("no such batch")
    return False


def test_an_error_ends_all_workers() -> None:
    with pytest.raises(KeyError, match="no such batch"):
        run_threads(3, train_for_ever, fail)


def test_a_worker_that_ends_before_the_others_is_an_error_at_their_next_step() -> None:
    """Not only at the flush: nothing would be left of the days until then."""
    with pytest.raises(RankFailure, match="rank 2 ended before the others"):
        run_threads(3, train_for_ever, lambda step: step == 5)


def test_workers_may_end_at_their_own_speed_without_a_flush() -> None:
    slow = threading.Event()

    def train(comm: Communicator) -> int:
        optimizer = training(comm)
        for step in range(8):
            if comm.rank == 0 and step == 4:
                # Until the other has been seen to end.
                optimizer.averager.rule.part.roster.tell = slow.set
                assert slow.wait(WAIT_S)
            optimizer.step()
        return optimizer.averager.step

    assert run_threads(2, train) == [8, 8]


@pytest.mark.parametrize("fault_tolerant", [False, True])
def test_an_interrupt_ends_all_workers(fault_tolerant: bool) -> None:
    """As Ctrl-C in a notebook."""
    main = threading.get_ident()
    # Where tests run in the background of a shell, Ctrl-C is ignored.
    handler = signal.signal(signal.SIGINT, signal.default_int_handler)

    def interrupt(step: int) -> bool:
        if step == 5:
            signal.pthread_kill(main, signal.SIGINT)
        return False

    before = {*threading.enumerate()}
    try:
        with pytest.raises(KeyboardInterrupt):
            run_threads(3, train_for_ever, interrupt, fault_tolerant=fault_tolerant)
    finally:
        signal.signal(signal.SIGINT, handler)
    # One may be about to start.
    end = time.monotonic() + WAIT_S
    while {*threading.enumerate()} - before and time.monotonic() < end:
        time.sleep(0.01)
    assert not {*threading.enumerate()} - before
