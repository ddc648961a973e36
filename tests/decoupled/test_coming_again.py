"""Runs that workers were lost in, and that others came to, are done again to the bit."""

from __future__ import annotations

import json
import threading
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from localsgd import (
    Arena,
    Communicator,
    DecoupledAverager,
    DecoupledDiLoCo,
    Quorum,
    optim,
    run_threads,
)
from localsgd.averagers.decoupled import DOOR, NOTES, REPLAY, Replayed, noted_in
from localsgd.comm import connect
from localsgd.comm.communicator import Call
from localsgd.comm.transports.calling import CalledProcess
from support.marked import faults
from support.watchdog import WAIT_S
from support.workers import compute

# How many steps all take for the model until there is a flush; and until there have been all who
# are to be lost, each of whom takes a few steps by itself.
BUDGETS, HALF, FEW = (100, 200), 50, 8


class Fates:
    """Which workers of a run are lost: of those who began it, and how many who came later."""

    def __init__(self, founders: Sequence[int] = (), later: int = 0, guests: int = 0) -> None:
        self._founders, self._later = founders, later
        self._to_come, self._came = len(founders) + later + guests, list[int]()
        self._changed = threading.Condition()

    def come(self, worker: int) -> None:
        with self._changed:
            self._came.append(worker)
            self._changed.notify_all()

    def look(self, averager: DecoupledAverager) -> None:
        """Ends a worker, or has it wait for all who are to come."""
        me, came = averager.worker, averager.rule.part.joined
        is_lost = me in (self._founders if came is None else self._came[: self._later])
        if is_lost and averager.step - (came or 0) >= FEW:
            # Somebody must have what was merged, who stays.
            order = self._founders.index(me) if came is None else 0
            self._wait(order and order + self._later)
            raise KeyError
        if not is_lost and averager.merged_samples >= HALF:
            self._wait(self._to_come)

    def _wait(self, count: int) -> None:
        with self._changed:
            assert self._changed.wait_for(lambda: len(self._came) >= count, WAIT_S)


def trained(
    comm: Communicator, log: Path, fates: Fates, together: threading.Barrier
) -> tuple[int, bytes]:
    """This worker's number, and its model; returns with the others."""
    came = comm.called is not None
    arena = Arena({name: np.full(40, 1e6 * came, np.float32) for name in "abc"}, comm)
    inner = optim.SGD(arena, lr=0.05, momentum=0.5)
    training = DecoupledDiLoCo(inner, 4, 2, quorum=Quorum(), staleness=10**9, log=log)
    averager = training.averager
    assert isinstance(averager, DecoupledAverager)
    if came:
        fates.come(averager.worker)
    for budget in BUDGETS:
        while averager.merged_samples < budget:
            if averager.rule.begun:
                fates.look(averager)
            arena.grad.flat[:] = arena.flat - np.sin(averager.step + averager.worker)
            compute()
            training.step()
        training.flush()
    together.wait(WAIT_S)
    return averager.worker, arena.flat.tobytes()


def done_again(
    monkeypatch: pytest.MonkeyPatch, folder: Path, size: int, **options: Any
) -> tuple[dict[int, bytes], list[Replayed]]:
    """The models by worker, and what was noted."""
    notes = folder / "notes"
    notes.mkdir()
    monkeypatch.setenv(REPLAY, str(folder / "log"))
    monkeypatch.setenv(NOTES, str(notes))
    alone = threading.Barrier(1)
    found = run_threads(size, trained, folder / "log", Fates(), alone, **options)
    return dict(found), noted_in(notes)


@pytest.mark.long
@pytest.mark.parametrize(
    ("hosts", "founders", "later"),
    [
        ("1+1", [0, 1], 1),
        *faults(("2", [1], 0), ("3", [0, 1, 2], 0), ("2+1", [2], 2), ("2+2", [0, 1, 2, 3], 2)),
    ],
)
def test_a_run_in_which_others_came_for_lost_ones_is_done_again(
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    hosts: str,
    founders: list[int],
    later: int,
) -> None:
    """Of those who began it some are lost, or all; and so are the first who came for them."""
    size, log = sum(map(int, hosts.split("+"))), tmp_path / "log"
    options: dict[str, Any] = {"hosts": hosts, "deadline_s": WAIT_S}
    options |= {"fault_tolerant": True, "respawn": True}
    fates = Fates(founders, later)
    run = dict(run_threads(size, trained, log, fates, threading.Barrier(size), **options))
    again, noted = done_again(monkeypatch, tmp_path, size, **options)
    assert len(run) == size and run.items() <= again.items()
    assert {one.worker for one in noted} >= {0, *(its for its in run if its >= size)}
    assert all(one.flushes == one.recorded for one in noted)


@pytest.mark.parametrize("hosts", ["2", *faults("2+1")])
def test_a_lost_worker_trains_on_to_the_end(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, hosts: str
) -> None:
    """Nobody came in its place; it ends by how far the others have come."""
    size, log = sum(map(int, hosts.split("+"))), tmp_path / "log"
    options: dict[str, Any] = {"hosts": hosts, "deadline_s": WAIT_S}
    fates, left = Fates([size - 1], guests=-1), threading.Barrier(size - 1)
    run = dict(run_threads(size, trained, log, fates, left, fault_tolerant=True, **options))
    again, noted = done_again(monkeypatch, tmp_path, size, **options)
    assert len(run) == size - 1 and set(again.values()) == set(run.values())
    assert noted == [Replayed(str(log), 2, 2)]


@pytest.mark.long
@pytest.mark.parametrize("hosts", ["1+1", *faults("1", "2", "2+1")])
def test_a_run_that_a_guest_came_to_is_done_again(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, hosts: str
) -> None:
    size, door, log = sum(map(int, hosts.split("+"))), tmp_path / "door", tmp_path / "log"
    monkeypatch.setenv(DOOR, str(door))
    options: dict[str, Any] = {"hosts": hosts, "deadline_s": WAIT_S}

    together, fates = threading.Barrier(size + 1), Fates(guests=1)

    def visit() -> tuple[int, bytes]:
        comm = connect(CalledProcess(Call(json.loads(door.read_text()))))
        return trained(comm, log, fates, together)

    with ThreadPoolExecutor(2) as beside:
        job = beside.submit(run_threads, size, trained, log, fates, together, **options)
        while not door.exists():
            compute()
        guest = beside.submit(visit).result(WAIT_S)
        run = dict([*job.result(), guest])
    monkeypatch.delenv(DOOR)
    again, noted = done_again(monkeypatch, tmp_path, size, **options)
    assert again == run
    assert sorted(one.worker for one in noted) == [0, guest[0]]
    assert all(one.flushes == one.recorded == 2 for one in noted)
