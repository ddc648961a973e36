"""Workers of several hosts: streaming to the bit where all are on time, and lost hosts."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import numpy as np
import pytest

from localsgd import Arena, Communicator, DecoupledAverager, run_threads
from localsgd.averagers.decoupled import Merging, Quorum
from support.marked import long
from support.on_time import nesterov, require_streaming, step
from support.watchdog import WAIT_S
from support.workers import compute


def size_of(hosts: str) -> int:
    return 4 if "/" in hosts else sum(map(int, hosts.split("+")))


def arena_of(comm: Communicator, dtype: Any = np.float64) -> Arena:
    values = {name: np.arange(n, dtype=dtype) for name, n in (("a", 30), ("b", 50), ("c", 20))}
    return Arena(values, comm, grad=False)


@pytest.mark.parametrize(
    ("hosts", "dtype"),
    [
        ("2+1", np.float32),
        ("0,2/1,3", np.float16),
        *long(*((hosts, np.float32) for hosts in ("1+1", "1+2", "2+2", "1+1+1"))),
    ],
)
def test_on_time_with_the_mean_it_is_streaming_diloco_to_the_bit(hosts: str, dtype: Any) -> None:
    """The mean of the hosts' means, as a round of all has it; through a flush in mid-period."""

    def body(comm: Communicator) -> None:
        ours, theirs = (arena_of(comm, dtype) for _ in range(2))
        require_streaming(comm, ours, theirs, period=6, delay=2, mixing=0.25)

    run_threads(size_of(hosts), body, hosts=hosts, deadline_s=WAIT_S)


@pytest.mark.parametrize("hosts", ["2+1", *long("1+1", "1+2", "2+2", "0,2/1,3", "1+1+1")])
def test_a_run_ends_equal_and_is_replayed_to_the_bit(tmp_path: Path, hosts: str) -> None:
    """Until each has taken over 4 merges of each fragment, at whatever speed."""

    def body(comm: Communicator, **folders: Path) -> bytes:
        arena, me = arena_of(comm), comm.rank
        averager = DecoupledAverager(
            3, 3, comm, outer=nesterov(), quorum=Quorum(2), staleness=10**9, **folders
        )
        averager.begin(arena)
        count = tmp_path / f"steps-{me}"
        while (
            min(offer.taken for offer in averager.rule.part.offers) < 4
            if "log" in folders
            else averager.step < int(count.read_text())
        ):
            step(arena, me, averager.step)
            compute()
            averager.average_parameters(arena)
        count.write_text(str(averager.step))
        averager.flush(arena)
        return arena.flat.tobytes()

    def run(**folders: Path) -> list[bytes]:
        return run_threads(
            size_of(hosts), lambda comm: body(comm, **folders), hosts=hosts, deadline_s=WAIT_S
        )

    first = run(log=tmp_path / "log")
    assert len(set(first)) == 1
    assert run(replay=tmp_path / "log") == first


@pytest.mark.parametrize(
    ("hosts", "records"),
    [
        ("2+1", True),
        ("2", False),
        *long(*((hosts, True) for hosts in ("1", "1+2", "2+2", "0,2/1,3", "1+1+1"))),
    ],
)
def test_every_sample_is_merged_once(hosts: str, records: bool) -> None:
    """At whatever speed; a step is a sample where nobody counts them."""

    def body(comm: Communicator) -> None:
        arena, me, seen, merged = arena_of(comm), comm.rank, 0, 0
        averager = DecoupledAverager(
            3, 3, comm, outer=nesterov(), staleness=10**9, merging=Merging(farthest=None)
        )
        averager.begin(arena)
        for step_ in range(40 + 7 * me):
            step(arena, me, step_)
            compute()
            samples = 1 + (me + step_) % 3 if records else 1
            if records:
                averager.record_samples(samples)
            seen += samples
            averager.average_parameters(arena)
            merged, before = averager.merged_samples, merged
            assert merged >= before
        averager.flush(arena)
        assert averager.merged_samples == sum(comm.collect(seen))

    run_threads(size_of(hosts), body, hosts=hosts, deadline_s=WAIT_S)


@pytest.mark.parametrize(
    ("hosts", "lost"),
    [("1+2", [0]), *long(("1+1", [1]), ("2+1", [2]), ("2+2", [0, 1]), ("2+2", [1]))],
)
def test_others_go_on_without_a_host(hosts: str, lost: list[int]) -> None:
    """Threads that raise say goodbye; what they owned is merged by another, and all end equal."""
    size = size_of(hosts)
    # Those that have seen enough go on until all have.
    done = set[int]()

    def body(comm: Communicator) -> bytes:
        me, arena = comm.rank, arena_of(comm)
        averager = DecoupledAverager(
            4, 3, comm, outer=nesterov(), quorum=Quorum(size), staleness=10**9
        )
        averager.begin(arena)
        offers = averager.rule.part.offers
        while min(offer.taken for offer in offers) < 2:
            step(arena, me, averager.step)
            compute()
            averager.average_parameters(arena)
        if me in lost:
            raise KeyError(f"rank {me}")
        while averager.rule.part.roster.lost != set(lost):
            step(arena, me, averager.step)
            compute()
            averager.average_parameters(arena)
        begun = [offer.taken % 2**32 for offer in offers]
        while len(done) < size - len(lost):
            step(arena, me, averager.step)
            compute()
            averager.average_parameters(arena)
            pairs = zip(offers, begun, strict=True)
            if all(offer.taken % 2**32 >= before + 3 for offer, before in pairs):
                done.add(me)
        averager.flush(arena)
        assert comm.size == size - len(lost)
        return arena.flat.tobytes()

    found = run_threads(size, body, hosts=hosts, deadline_s=WAIT_S, fault_tolerant=True)
    assert len(found) == size - len(lost) and len(set(found)) == 1
