"""Ranks that wait for each other in different groups raise at once, and no others do."""

import threading
import time

import numpy as np
import pytest

from localsgd import HierarchicalModelAverager, MismatchError, RankFailure, run_threads
from localsgd.comm.meeting import deadlock
from localsgd.comm.waiting import patience

pytestmark = pytest.mark.main

# Longer than a rank needs to publish its wait, and for the other to read it.
LATE_S = 1.0


@pytest.fixture(autouse=True)
def without_other_threads(monkeypatch):
    """pytest and earlier tests have threads that might make calls, for all that a rank knows."""
    earlier = set(threading.enumerate())
    original = deadlock._makes_no_calls
    monkeypatch.setattr(deadlock, "_makes_no_calls", lambda each: each in earlier or original(each))


@pytest.fixture(params=["one host", "a host each"])
def is_apart(request, monkeypatch):
    """Ranks of different hosts find out when they ask who is late."""
    monkeypatch.setattr(patience, "_SAY_S", 0.3)
    return request.param == "a host each"


def run(size, work, is_apart):
    return run_threads(size, work, hosts="+".join("1" * size) if is_apart else str(size))


def test_an_early_stop_in_a_hierarchy_raises_without_waiting_for_the_deadline(is_apart):
    def train(comm):
        w = np.zeros(4)
        averager = HierarchicalModelAverager({4: 2, 16: 4}, comm=comm)
        for _ in range(19 if comm.rank == 0 else 40):
            averager.average_parameters(w)
        averager.flush(w)

    def work(comm):
        with pytest.raises((MismatchError, RankFailure)) as info:
            train(comm)
        return str(info.value)

    # The others may first notice that one of the two has ended.
    assert any("which waits for it in another group" in text for text in run(4, work, is_apart))


def first_in_thread(comm, other):
    thread = threading.Timer(LATE_S, other.barrier)
    thread.start()
    comm.barrier()
    thread.join()


def first_in_background(comm, other):
    request = other.start(lambda group: time.sleep(LATE_S) or group.barrier())
    comm.barrier()
    request.wait()


@pytest.mark.parametrize("first", [first_in_thread, first_in_background])
def test_a_rank_may_serve_the_other_group_in_another_thread(first, is_apart):
    def work(comm):
        other = comm.split(0)
        if comm.rank == 0:
            first(comm, other)
        else:
            other.barrier()
            comm.barrier()

    run(2, work, is_apart)


@pytest.mark.parametrize("members", [(1, 2), (0, 1, 2)])
def test_a_rank_may_wait_for_a_third_one_in_another_group(members, is_apart):
    def work(comm):
        other = comm.split(0 if comm.rank in members else None)
        time.sleep(LATE_S * (comm.rank == 2))
        if comm.rank in members:
            other.barrier()
        comm.barrier()

    run(3, work, is_apart)


def test_a_wait_that_has_ended_is_no_deadlock_later(is_apart):
    def work(comm):
        other = comm.split(0)
        for late, group in enumerate((other, comm)):
            time.sleep(LATE_S * (comm.rank == late))
            group.barrier()

    run(2, work, is_apart)
