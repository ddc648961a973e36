"""Workers that come while a decoupled run goes on, in the place of lost ones or besides."""

from __future__ import annotations

import json
import os
import subprocess
import sys
import threading
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any, NoReturn

import numpy as np
import pytest

from localsgd import (
    Arena,
    Communicator,
    DecoupledDiLoCo,
    MismatchError,
    Quorum,
    RankFailure,
    optim,
    run_threads,
)
from localsgd.averagers.decoupled import DOOR, admission
from localsgd.comm import connect
from localsgd.comm.communicator import Call
from localsgd.comm.meeting import is_alive
from localsgd.comm.transports.calling import CalledProcess
from support.marked import long
from support.workers import compute

DEADLINE_S, LIMIT_S = 60.0, 120


def start_at_once(monkeypatch: pytest.MonkeyPatch) -> None:
    """Whoever leads from the beginning has nobody to hear of first."""
    monkeypatch.setattr(admission, "_HEARD_S", 0.0)


def training_of(
    comm: Communicator, start: float = 0.0, names: str = "ab"
) -> tuple[Arena, DecoupledDiLoCo]:
    arena = Arena({name: np.full(5, start) for name in names}, comm)
    sgd = optim.SGD(arena, lr=0.1)
    return arena, DecoupledDiLoCo(sgd, 4, 2, comm=comm, quorum=Quorum(), staleness=10**9)


def step(arena: Arena, training: DecoupledDiLoCo, target: float) -> None:
    arena.grad.flat[:] = arena.flat - target
    compute()
    training.step()


def train_for_ever(arena: Arena, training: DecoupledDiLoCo) -> NoReturn:
    while True:
        step(arena, training, 1.0)


def least_merged(training: DecoupledDiLoCo, seen: Counter[int]) -> int:
    """Of how many merges of each fragment this worker's copies were a part, at least."""
    lines = training.averager.rule.part.new_events()
    seen.update(line["fragment"] for line in lines if line.get("how") == "merged")
    return min(seen[fragment] for fragment in range(2))


@pytest.mark.parametrize(
    ("hosts", "lost"), [("1+1", 1), *long(("2", 0), ("3", 1), ("2+2", 2), ("4", 3))]
)
def test_another_comes_in_the_place_of_who_is_lost(
    monkeypatch: pytest.MonkeyPatch, hosts: str, lost: int
) -> None:
    """It begins where they stand, though it was made with 1e6, and takes part in merges."""
    size, has_merged = sum(map(int, hosts.split("+"))), threading.Event()
    if lost:
        start_at_once(monkeypatch)

    def body(comm: Communicator) -> tuple[int, bool, bool, bytes]:
        came = comm.called is not None
        arena, training = training_of(comm, start=1e6 if came else 0.0)
        averager, seen = training.averager, Counter[int]()
        begun = averager.step >= 20, bool(np.abs(arena.flat).max() < 10)
        while not has_merged.is_set():
            if (came, comm.rank) == (False, lost) and averager.step >= 20:
                raise KeyError
            step(arena, training, 1.0 + comm.rank)
            if came and least_merged(training, seen) >= 3:
                has_merged.set()
        training.flush()
        return comm.size, *begun, arena.flat.tobytes()

    found = run_threads(
        size, body, hosts=hosts, deadline_s=DEADLINE_S, fault_tolerant=True, respawn=True
    )
    assert [one[:3] for one in found] == [(size - 1, False, True)] * (size - 1) + [
        (size, True, True)
    ]
    assert len({one[3] for one in found[:-1]}) == 1


@pytest.mark.long
@pytest.mark.parametrize("hosts", ["1+1", *long("2", "3", "2+1")])
def test_a_run_outlives_all_who_began_it(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, hosts: str
) -> None:
    """Each dies once another has taken part in merges; and a guest comes when none of them is left.

    Whoever comes was made with 1e6, and would bring that in if merges were lost.
    """
    size, door, over = (
        sum(map(int, hosts.split("+"))),
        tmp_path / "runs" / "door",
        threading.Event(),
    )
    monkeypatch.setenv(DOOR, str(door))
    there, merged = list[int](), set[int]()

    def body(comm: Communicator) -> tuple[list[int], float]:
        came = comm.called is not None
        arena, training = training_of(comm, start=1e6 if came else 0.0)
        averager, seen = training.averager, Counter[int]()
        me = averager.worker
        there.append(me)
        assert np.abs(arena.flat).max() < 10
        while not over.is_set():
            step(arena, training, 1.0)
            if came and me not in merged and least_merged(training, seen) >= 3:
                merged.add(me)
            order = sorted(there).index(me)
            if order < size and order <= len(merged) and averager.step >= 20:
                raise KeyError
        training.flush()
        roster, off = averager.rule.part.roster, float(np.abs(arena.flat - 1).max())
        return [roster.owner(fragment) for fragment in range(2)], off

    def visit() -> None:
        facts = json.loads(door.read_text())
        comm = connect(CalledProcess(Call(facts)))
        arena, training = training_of(comm, 1e6)
        seen = Counter[int]()
        while least_merged(training, seen) < 2:
            step(arena, training, 1.0)
        training.flush()
        assert np.abs(arena.flat).max() < 10

    options: dict[str, Any] = {"deadline_s": DEADLINE_S, "fault_tolerant": True, "respawn": True}
    with ThreadPoolExecutor(2) as beside:
        job = beside.submit(run_threads, size, body, hosts=hosts, **options)
        try:
            while len(merged) < size and not job.done():
                compute()
            if not job.done():
                beside.submit(visit).result(DEADLINE_S)
        finally:
            over.set()
        found = job.result()
    assert len(found) == size and all(off < 0.5 for _, off in found)
    assert min(owner for owners, _ in found for owner in owners) >= size


@pytest.mark.parametrize("hosts", ["2", *long("2+1")])
def test_nobody_waits_for_one_that_comes(monkeypatch: pytest.MonkeyPatch, hosts: str) -> None:
    """It stands still before it asks for its place, and again when it has that."""
    start_at_once(monkeypatch)
    size = sum(map(int, hosts.split("+")))
    stands, goes = ([threading.Event() for _ in range(2)] for _ in range(2))
    # An error in a worker would only have another started.
    went_on = list[bool]()
    # Those that have seen enough go on until all have.
    done = [set[int](), set[int]()]
    # Who is lost while others still begin on another host ends these, too.
    have_begun = threading.Barrier(size)

    def body(comm: Communicator) -> None:
        came = comm.called is not None
        if came:
            stands[0].set()
            went_on.append(goes[0].wait(DEADLINE_S))
        arena, training = training_of(comm)
        if came:
            stands[1].set()
            went_on.append(goes[1].wait(DEADLINE_S))
        else:
            step(arena, training, 1.0)
            have_begun.wait(DEADLINE_S)
        for stand, go, seen in () if came else zip(stands, goes, done, strict=True):
            step(arena, training, 1.0)
            while not stand.is_set():
                if comm.rank == 1:
                    raise KeyError
                step(arena, training, 1.0)
            offers = training.averager.rule.part.offers
            begun = [offer.taken % 2**32 for offer in offers]
            while len(seen) < size - 1:
                step(arena, training, 1.0)
                if all(its.taken % 2**32 > n + 3 for its, n in zip(offers, begun, strict=True)):
                    seen.add(comm.rank)
            go.set()
        training.flush()

    found = run_threads(
        size, body, hosts=hosts, deadline_s=DEADLINE_S, fault_tolerant=True, respawn=True
    )
    assert len(found) == size and went_on == [True, True]


@pytest.mark.parametrize("hosts", ["2", *long("3", "2+1")])
def test_who_came_rests_with_the_others_and_cannot_go_on_without_them(
    monkeypatch: pytest.MonkeyPatch, hosts: str
) -> None:
    """It has their model, to the bit, where they have flushed before it."""
    start_at_once(monkeypatch)
    size = sum(map(int, hosts.split("+")))
    has_come, they_rest, it_rests = (threading.Event() for _ in range(3))

    def body(comm: Communicator) -> bytes:
        arena, training = training_of(comm)
        if comm.called is not None:
            has_come.set()
            while not they_rest.is_set():
                step(arena, training, 5.0)
            training.flush()
            found = arena.flat.tobytes()
            it_rests.set()
            with pytest.raises(RankFailure, match="that this one has joined have ended"):
                train_for_ever(arena, training)
            return found
        while not has_come.is_set():
            step(arena, training, 1.0 + comm.rank)
            if comm.rank == 1 and training.averager.step > 9:
                raise KeyError
        training.flush()
        they_rest.set()
        assert it_rests.wait(DEADLINE_S)
        return arena.flat.tobytes()

    found = run_threads(
        size, body, hosts=hosts, deadline_s=DEADLINE_S, fault_tolerant=True, respawn=True
    )
    assert found == [found[0]] * size


def test_nobody_comes_in_the_place_of_who_has_finished(monkeypatch: pytest.MonkeyPatch) -> None:
    """Rank 1 is lost, another comes, and ends; the last goes on for a hundred steps."""
    start_at_once(monkeypatch)
    came = list[int]()

    def body(comm: Communicator) -> None:
        arena, training = training_of(comm)
        step(arena, training, 1.0)
        if comm.called is not None:
            came.append(training.averager.worker)
        elif comm.rank == 1:
            raise KeyError
        else:
            while len(training.averager.rule.part.roster.lost) < 2:
                step(arena, training, 1.0)
            for _ in range(100):
                step(arena, training, 1.0)
        training.flush()

    run_threads(2, body, deadline_s=DEADLINE_S, fault_tolerant=True, respawn=True)
    assert came == [2]


def test_after_three_that_never_came_no_more_are_started(
    monkeypatch: pytest.MonkeyPatch, capfd: pytest.CaptureFixture[str]
) -> None:
    start_at_once(monkeypatch)
    started = list[int]()

    def body(comm: Communicator) -> None:
        if comm.called is not None:
            started.append(1)
            raise MemoryError
        arena, training = training_of(comm)
        said = ""
        while "3 workers in a row have ended before they joined; no more" not in said:
            step(arena, training, 1.0)
            if comm.rank == 1:
                raise KeyError
            said += capfd.readouterr().err
        training.flush()

    assert run_threads(2, body, deadline_s=DEADLINE_S, fault_tolerant=True, respawn=True) == [None]
    assert len(started) == 3


@pytest.mark.parametrize("hosts", ["1+1", *long("1", "2", "2+1", "2+2")])
def test_workers_from_outside_come_and_go(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, hosts: str
) -> None:
    """Two one after the other, and one with other parameters, which is told so; the job goes on."""
    door, over, size = tmp_path / "door", threading.Event(), sum(map(int, hosts.split("+")))
    monkeypatch.setenv(DOOR, str(door))
    visits = list[int]()

    def body(comm: Communicator) -> bytes:
        arena, training = training_of(comm)
        step(arena, training, 1.0)
        roster = training.averager.rule.part.roster
        # Until all have seen that nobody is there any more.
        while not over.is_set() or len(roster.lost) < len(visits):
            step(arena, training, 1.0 + comm.rank)
        training.flush()
        return arena.flat.tobytes()

    def visit(names: str) -> int:
        comm = connect(CalledProcess(Call(json.loads(door.read_text()))))
        arena, training = training_of(comm, 1e6, names)
        seen, steps = Counter[int](), training.averager.step
        while least_merged(training, seen) < 2:
            step(arena, training, 2.0)
        training.flush()
        assert np.abs(arena.flat).max() < 10
        return steps

    def visited(names: str) -> int:
        # Its thread ends, and with that the visit.
        with ThreadPoolExecutor(1) as visitor:
            return visitor.submit(visit, names).result(DEADLINE_S)

    with ThreadPoolExecutor(1) as beside:
        job = beside.submit(run_threads, size, body, hosts=hosts, deadline_s=DEADLINE_S)
        try:
            while not door.exists():
                compute()
            visits.append(visited("ab"))
            with pytest.raises(MismatchError, match="got parameter 'c'.*, not parameter 'b'"):
                visited("ac")
            visits.append(visited("ab"))
        finally:
            over.set()
        found = job.result()
    assert found == [found[0]] * size and visits[0] < visits[1]


PROGRAM = """
import json, os, signal, sys, threading
from pathlib import Path
import numpy as np
import localsgd
from localsgd import Arena, DecoupledDiLoCo, Quorum, optim

folder = Path(sys.argv[1])
comm = localsgd.world(deadline_s=30)
came = comm.called is not None
arena = Arena({name: np.full(50, 1e6 * came) for name in "ab"}, comm)
training = DecoupledDiLoCo(optim.SGD(arena, lr=0.1), 4, 2, quorum=Quorum(), staleness=10**9)
averager, nap, merged = training.averager, threading.Event(), 0
assert np.abs(arena.flat).max() < 10
while not (folder / "merged").exists():
    if not came and comm.rank == 1 and averager.step >= 20:
        os.kill(os.getpid(), signal.SIGKILL)
    arena.grad.flat[:] = arena.flat - 1 - comm.rank
    # One that nobody ends: the others get the processor.
    nap.wait(1e-3)
    training.step()
    if came:
        merged += sum(line.get("how") == "merged" for line in averager.rule.part.new_events())
        if merged > 6:
            (folder / "merged").touch()
training.flush()
name = f"came-{os.getpid()}" if came else f"worker-{comm.rank}"
(folder / name).write_text(json.dumps([comm.size, os.getpid(), arena.flat.tolist()]))
"""


@pytest.mark.faults
@pytest.mark.limit_s(LIMIT_S)
@pytest.mark.parametrize("layout", ["2", "1+2"])
def test_a_process_comes_in_the_place_of_one_that_is_killed(tmp_path: Path, layout: str) -> None:
    """The job ends well, those that were left with one model, and nothing is left behind."""
    script, size = tmp_path / "job.py", sum(map(int, layout.split("+")))
    script.write_text(PROGRAM)
    flags = ["--fault-tolerant", "--respawn", "--layout", layout]
    command = [sys.executable, "-m", "localsgd.cli", "run", "-n", size, *flags, script, tmp_path]
    ended = subprocess.run(
        list(map(str, command)), capture_output=True, text=True, timeout=LIMIT_S, check=False
    )
    output = ended.stdout + ended.stderr
    assert ended.returncode == 0, output
    workers = [json.loads(path.read_text()) for path in tmp_path.glob("worker-*")]
    (came,) = (json.loads(path.read_text()) for path in tmp_path.glob("came-*"))
    assert [one[0] for one in workers] == [size - 1] * (size - 1), output
    assert came[0] == size and all(one[2] == workers[0][2] for one in workers)
    assert not os.path.exists(f"/proc/{came[1]}"), output


OUTLIVED = """
import os, signal, sys, threading
from pathlib import Path
import numpy as np
import localsgd
from localsgd import Arena, DecoupledDiLoCo, Quorum, optim

folder, last = Path(sys.argv[1]), int(sys.argv[2])
comm = localsgd.world(deadline_s=30)
came = comm.called is not None
if came:
    # Or mpirun would wait for those that hold its ranks' output.
    for stream in (1, 2):
        os.dup2(os.open(os.devnull, os.O_WRONLY), stream)
arena = Arena({name: np.full(50, 1e6 * came) for name in "ab"}, comm)
training = DecoupledDiLoCo(optim.SGD(arena, lr=0.1), 4, 2, quorum=Quorum(), staleness=10**9)
averager, nap, merged = training.averager, threading.Event(), 0
assert np.abs(arena.flat).max() < 10
(folder / f"there-{averager.worker}").touch()
comm.barrier()
there = sorted(int(path.name[6:]) for path in folder.glob("there-*")).index(averager.worker)
while (count := len([*folder.glob("merged-*")])) < last:
    if there < last and there <= count and averager.step >= 20:
        os.kill(os.getpid(), signal.SIGKILL)
    arena.grad.flat[:] = arena.flat - 1
    # One that nobody ends: the others get the processor.
    nap.wait(1e-3)
    training.step()
    if came:
        merged += sum(line.get("how") == "merged" for line in averager.rule.part.new_events())
        if merged > 6:
            (folder / f"merged-{averager.worker}").touch()
training.flush()
(folder / f"ended-{averager.worker}").write_text(str(os.getpid()))
"""


@pytest.mark.faults
@pytest.mark.limit_s(LIMIT_S)
def test_a_job_ends_well_though_all_its_ranks_were_killed(tmp_path: Path) -> None:
    """It ends when those have ended that have come in their place, and nothing is left behind."""
    script = tmp_path / "job.py"
    script.write_text(OUTLIVED)
    flags = ["--fault-tolerant", "--respawn", "-n", "2"]
    command = [sys.executable, "-m", "localsgd.cli", "run", *flags, script, tmp_path, "4"]
    ended = subprocess.run(
        list(map(str, command)), capture_output=True, text=True, timeout=LIMIT_S, check=False
    )
    assert ended.returncode == 0, ended.stdout + ended.stderr
    left = {int(path.name[6:]): int(path.read_text()) for path in tmp_path.glob("ended-*")}
    assert len(left) == 2 and min(left) >= 2, ended.stdout + ended.stderr
    assert not any(map(is_alive, left.values()))
