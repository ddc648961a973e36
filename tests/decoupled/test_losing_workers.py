"""Workers that are lost: others own their fragments, merges go on, a flush is of those left."""

from __future__ import annotations

import json
import sys
import time
from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from localsgd import Arena, Communicator, DecoupledAverager, RankFailure, outer, run_threads
from localsgd.averagers.decoupled import Quorum
from localsgd.averagers.decoupled.history import History
from localsgd.averagers.decoupled.merge_log import FORMAT
from support.marked import long
from support.watchdog import JOB_S, WAIT_S, run_program
from support.workers import compute

SUMS = {"w": 6, "v": 4, "u": 5}


def arena_of(comm: Communicator) -> Arena:
    return Arena({name: np.zeros(n) for name, n in SUMS.items()}, comm, grad=False)


def pull(arena: Arena, rank: int) -> None:
    arena.flat[...] -= 0.1 * (arena.flat - rank - np.arange(arena.flat.size))


def round_of(averager: DecoupledAverager, fragment: int) -> int:
    """How many merges of a fragment this worker has taken over, at most; terms are above."""
    return averager.rule.part.offers[fragment].taken % 2**32


def term_of(averager: DecoupledAverager, fragment: int) -> int:
    return averager.rule.part.offers[fragment].taken >> 32


@pytest.mark.parametrize(("size", "lost"), [(3, [1]), *long((2, [0]), (4, [0, 1]), (4, [3]))])
def test_others_go_on_with_the_fragments_of_who_is_lost(size: int, lost: list[int]) -> None:
    """With a quorum of all, which is of those that are there; each loses its owner in turn."""
    fragments = [["w"], ["v"], ["u"]]
    kept = [rank for rank in range(size) if rank not in lost]
    # Those that have seen enough go on until all have.
    done = set[int]()

    def body(comm: Communicator) -> bytes:
        me, arena = comm.rank, arena_of(comm)
        averager = DecoupledAverager(
            3,
            fragments,
            comm,
            outer=outer.SGD(0.7, momentum=0.5),
            quorum=Quorum(size),
            staleness=10**9,
        )
        averager.begin(arena)
        while min(round_of(averager, f) for f in range(3)) < 3:
            pull(arena, me)
            compute()
            averager.average_parameters(arena)
        if me in lost:
            raise KeyError(f"rank {me}")
        changed = [f for f in range(3) if f % size in lost]
        begun = [round_of(averager, f) for f in range(3)]
        while len(done) < len(kept):
            pull(arena, me)
            compute()
            averager.average_parameters(arena)
            merged = all(round_of(averager, f) >= begun[f] + 3 for f in range(3))
            if merged and all(term_of(averager, f) for f in changed):
                done.add(me)
        averager.flush(arena)
        assert comm.size == len(kept) and averager.rule.part.roster.lost == set(lost)
        assert len({tuple(row) for row in comm.collect(arena.flat.tolist())}) == 1
        return arena.flat.tobytes()

    found = run_threads(size, body, deadline_s=WAIT_S, fault_tolerant=True)
    assert len(found) == len(kept) and len(set(found)) == 1


@pytest.mark.parametrize("size", [3, *long(2, 4)])
def test_a_merge_of_a_flush_in_which_its_owner_dies_is_done_by_another(size: int) -> None:
    """Rank 1 dies in the last merge, before others can see it: all are 1, and rank 1 is 2."""

    def die_after(take: Callable[..., None], *args: Any, **options: Any) -> None:
        take(*args, **options)
        raise KeyError

    def body(comm: Communicator) -> float:
        me, arena = comm.rank, arena_of(comm)
        averager = DecoupledAverager(1000, [["w"], ["v", "u"]], comm)
        averager.begin(arena)
        arena.flat[...] = 1 + (me == 1)
        averager.average_parameters(arena)
        for held in averager.rule.part.owner.owned.values() if me == 1 else ():
            vars(held.state)["take"] = partial(die_after, held.state.take)
        averager.flush(arena)
        assert comm.size == size - 1
        assert set(arena["v"].tolist()) == {1.0}
        return float(arena["w"][0])

    found = run_threads(size, body, deadline_s=WAIT_S, fault_tolerant=True)
    # Rank 0's own fragment may have been merged before rank 1 died: of all, or of the others.
    assert len(found) == size - 1 and set(found) <= {1.0, 1 + 1 / size}


def test_where_a_job_cannot_lose_workers_a_flush_says_so_at_once() -> None:
    begun = time.monotonic()

    def body(comm: Communicator) -> None:
        arena = arena_of(comm)
        averager = DecoupledAverager(2, 2, comm)
        averager.begin(arena)
        if comm.rank == 1:
            raise KeyError("no such batch")
        with pytest.raises(RankFailure):
            averager.flush(arena)

    with pytest.raises(KeyError, match="no such batch"):
        run_threads(3, body, deadline_s=WAIT_S)
    assert time.monotonic() - begun < WAIT_S


PROGRAM = """
import json, os, signal, sys, threading
from pathlib import Path
import numpy as np
import localsgd
from localsgd import Arena, DecoupledAverager, Quorum, outer

how, folder = sys.argv[1], Path(sys.argv[2])
comm = localsgd.world(deadline_s=100)
me, again = comm.rank, how == "again"


class Dying(outer.SGD):
    # Kills its process in its own fourth merge of a fragment.
    def scalar_step(self):
        return None

    def update(self, block):
        super().update(block)
        if how == "in a merge" and me == 1 and block.round == 4:
            os.kill(os.getpid(), signal.SIGKILL)


arena = Arena({name: np.zeros(50) for name in "abc"}, comm, grad=False)
averager = DecoupledAverager(
    4,
    3,
    comm,
    outer=Dying(0.7, momentum=0.9, nesterov=True),
    quorum=Quorum(2),
    staleness=10**9,
    lost_after_s=60.0 if again else 15.0,
    replay=folder if again else None,
    log=None if again else folder,
)
averager.begin(arena)
steps, nap = folder.parent / f"steps-{me}", threading.Event()


def goes_on():
    if again:
        # As many as it took, and who was lost as many as rank 0.
        path = steps if steps.exists() else folder.parent / "steps-0"
        return averager.step < int(path.read_text())
    taken = averager.rule.part.offers[1].taken
    return averager.step < 60 or taken >> 32 < 1 or taken % 2**32 < 7


while goes_on():
    arena.flat[...] -= 0.05 * (arena.flat - np.sin(averager.step + me + np.arange(150.0)))
    ends = {"in a step": signal.SIGKILL, "stopped": signal.SIGSTOP}
    if how in ends and me == 1 and averager.rule.part.offers[1].taken >= 2:
        os.kill(os.getpid(), ends[how])
    if not again:
        # One that nobody ends: the others get the processor.
        nap.wait(1e-3)
    averager.average_parameters(arena)
if not again:
    steps.write_text(str(averager.step))
averager.flush(arena)
rows = comm.collect(arena.flat.tobytes().hex())
if comm.rank == 0:
    (folder.parent / ("again" if again else "run")).write_text(
        json.dumps([comm.size, sorted(set(rows))])
    )
"""


def run_job(path: Path, *words: object, flags: Sequence[str] = ()) -> tuple[int, list[Any], str]:
    """Exit code, what rank 0 wrote, and the output of a job of three."""
    script = path / "job.py"
    script.write_text(PROGRAM)
    command = [sys.executable, "-m", "localsgd.cli", "run", "-n", "3", *flags, script, *words]
    ended = run_program(command)
    written = path / ("again" if words[0] == "again" else "run")
    output = ended.stdout + ended.stderr
    assert written.exists(), output
    return ended.returncode, json.loads(written.read_text()), output


# Two jobs of three processes, one of which waits until it knows that a worker is lost.
@pytest.mark.limit_s(2 * JOB_S)
@pytest.mark.faults
@pytest.mark.parametrize(
    ("how", "layout"),
    [("in a merge", "3"), ("stopped", "3"), ("in a merge", "1+1+1"), ("in a step", "1+2")],
)
def test_a_run_that_loses_the_owner_of_a_fragment_goes_on_and_is_replayed(
    tmp_path: Path, how: str, layout: str
) -> None:
    """Outer momentum included: the run that is done again loses nobody, and has the same bits.

    On a host of its own the owner has a replica on another.
    """
    log, flags = tmp_path / "log", ["--layout", layout]
    code, (size, models), output = run_job(tmp_path, how, log, flags=["--fault-tolerant", *flags])
    assert (code, size, len(models)) == (0, 2, 1), output
    assert "rank 1 is lost: " in output
    code, again, output = run_job(tmp_path, "again", log, flags=flags)
    assert (code, again) == (0, [3, models]), output


BUSY = """
import ctypes, time
import numpy as np
from localsgd import Arena, DecoupledDiLoCo, optim, world

params = Arena({"a": np.zeros(1)})
training = DecoupledDiLoCo(optim.SGD(params, lr=0.1), 2, 1, lost_after_s=1, staleness=10**9)
while True:
    training.step()
    if world().rank == 1:
        ctypes.PyDLL(None).sleep(100)
    time.sleep(0.01)
"""


@pytest.mark.long
def test_the_output_says_why_a_busy_worker_is_killed(tmp_path: Path) -> None:
    (tmp_path / "busy.py").write_text(BUSY)
    command = [sys.executable, "-m", "localsgd.cli", "run", "-n", "2", "busy.py"]
    ended = run_program(command, cwd=tmp_path)
    assert ended.returncode != 0
    assert "is killed, since it gave no sign of life for 1 s" in ended.stderr
    assert "raise lost_after_s" in ended.stderr
    assert "memory ran out" not in ended.stderr


def test_of_what_was_merged_twice_the_last_counts(tmp_path: Path) -> None:
    """Rank 0 has written down its merge 3, and no more, when rank 1 took its fragment over."""

    def line(number: int, term: int, who: Sequence[int]) -> str:
        entries = [{"rank": rank, "step": 4 * number} for rank in who]
        kinds = {"kind": "merge", "fragment": 0, "term": term, "round": number, "who": entries}
        kinds["flushes"] = 0
        return json.dumps(kinds)

    head = json.dumps({"kind": "run", "format": FORMAT, "size": 2, "averager": "it"})
    lines = {
        "owner-0": [head, line(1, 0, [0, 1]), line(2, 0, [0]), line(3, 0, [0]), '{"kind": "me'],
        "owner-1": [head, line(3, 1, [1]), line(4, 1, [1]), ""],
        "worker-0": [head, ""],
        "worker-1": [head, ""],
    }
    for name, texts in lines.items():
        (tmp_path / f"{name}.jsonl").write_text("\n".join(texts))
    merges = History(tmp_path, 2, "it").merges[0]
    found = [(planned.number, dict(planned.steps)) for planned in merges]
    assert found == [(1, {0: 4, 1: 4}), (2, {0: 8}), (3, {1: 12}), (4, {1: 16})]
