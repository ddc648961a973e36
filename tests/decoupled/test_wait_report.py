"""A flush that waits for long says for whom, and so does a step."""

from __future__ import annotations

import json
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import numpy as np
import pytest

from localsgd import Arena, Communicator, DecoupledAverager, Quorum, run_threads
from localsgd.averagers.decoupled import DOOR
from localsgd.averagers.decoupled.roster import AT_STEP, HAD, Roster, WorkerMonitor
from localsgd.comm import connect
from localsgd.comm.communicator import Call
from localsgd.comm.transports.calling import CalledProcess
from localsgd.comm.waiting import patience
from support.watchdog import WAIT_S
from support.workers import compute


def test_only_the_first_worker_that_waits_reports_it() -> None:
    """Of four workers 0 is late, 1 and 2 wait, and 3 is lost. Worker 4 joined later."""
    pages = {worker: np.zeros(HAD + 1, np.int64) for worker in range(5)}
    rosters = [Roster(me, [range(4)], pages, 60.0) for me in (1, 2, 4)]
    for roster in rosters:
        roster.lost = {3}
    monitors = [WorkerMonitor(roster, "a flush", has_deadline=False) for roster in rosters]
    assert [monitor.should_report([0], 0.0) for monitor in monitors] == [True, False, True]


def test_a_report_says_how_far_late_workers_are() -> None:
    """Worker 1 is on another host, and worker 5 is started again in a replay."""
    pages = {worker: np.zeros(HAD + 1, np.int64) for worker in range(3)}
    pages[1][AT_STEP] = 17
    roster = Roster(0, [[0, 2], [1]], pages, 60.0)
    late = WorkerMonitor(roster, "a replay", has_deadline=True).late([5, 2, 1])
    assert late.known_as == "ranks 1, 2, 5"
    assert late.words == [
        "rank 1 is at step 17, on another host",
        "rank 2 is at step 0",
        "rank 5 has not joined yet",
    ]
    # If a worker is several ranks, these are no numbers of ranks.
    roster.kind = "worker"
    monitor = WorkerMonitor(roster, "a step", has_deadline=False)
    assert monitor.name == "worker 0" and monitor.late([1]).known_as == "worker 1"


class Told:
    """Standard error that knows when something is written to it."""

    def __init__(self) -> None:
        self.text, self.heard = "", threading.Event()

    def write(self, text: str) -> None:
        self.text += text
        self.heard.set()

    def flush(self) -> None:
        pass


def hear(monkeypatch: pytest.MonkeyPatch) -> Told:
    """To be called by the test itself, as it has a standard error of its own."""
    told = Told()
    monkeypatch.setattr(sys, "stderr", told)
    monkeypatch.setattr(patience, "_SAY_S", 0.1)
    return told


def test_a_flush_names_the_worker_that_does_not_come(monkeypatch: pytest.MonkeyPatch) -> None:
    """Rank 1 comes when it has been named."""
    told = hear(monkeypatch)

    def body(comm: Communicator) -> None:
        arena = Arena({"w": np.zeros(3)}, comm, grad=False)
        averager = DecoupledAverager(2, 1, comm)
        averager.begin(arena)
        if comm.rank:
            assert told.heard.wait(WAIT_S)
        averager.flush(arena)

    run_threads(2, body)
    assert "rank 0 has waited 0 s in a flush for rank 1:\n  rank 1 is at step 0\n" in told.text


@pytest.mark.parametrize("late", [0, 2])
def test_a_step_that_waits_names_it(monkeypatch: pytest.MonkeyPatch, late: int) -> None:
    """The others wait for a merge on time, of which one has left no copy until it was named."""
    told = hear(monkeypatch)

    def body(comm: Communicator) -> None:
        arena = Arena({"w": np.zeros(3)}, comm, grad=False)
        averager = DecoupledAverager(2, 1, comm, on_time=True, quorum=Quorum(3))
        averager.begin(arena)
        for step in range(5):
            if comm.rank == late and step == 3:
                assert told.heard.wait(WAIT_S)
            averager.average_parameters(arena)
        averager.flush(arena)

    run_threads(3, body, deadline_s=WAIT_S)
    first = 1 if late == 0 else 0
    words = f"rank {first} has waited 0 s in a step for rank {late} (until {WAIT_S:g} s):\n"
    assert words in told.text


def test_one_that_came_names_whom_its_own_flush_waits_for(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A merge needs more than half of two: the first worker trains on when it has been named."""
    told, door, over = hear(monkeypatch), tmp_path / "door", threading.Event()
    monkeypatch.setenv(DOOR, str(door))
    said = "has waited 0 s in a flush for rank 0:"

    def begun(comm: Communicator) -> tuple[Arena, DecoupledAverager]:
        arena = Arena({"w": np.zeros(3)}, comm, grad=False)
        averager = DecoupledAverager(4, 1, comm, staleness=10**9)
        averager.begin(arena)
        averager.average_parameters(arena)
        return arena, averager

    def first(comm: Communicator) -> None:
        arena, averager = begun(comm)
        while said not in told.text and not over.is_set():
            compute()
        while not over.is_set():
            averager.average_parameters(arena)
        averager.flush(arena)

    def visit() -> None:
        arena, averager = begun(connect(CalledProcess(Call(json.loads(door.read_text())))))
        averager.flush(arena)

    with ThreadPoolExecutor(2) as beside:
        job = beside.submit(run_threads, 1, first, deadline_s=WAIT_S)
        while not door.exists():
            compute()
        try:
            beside.submit(visit).result(WAIT_S)
        finally:
            over.set()
        job.result(WAIT_S)
