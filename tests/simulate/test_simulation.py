"""Simulated workers: the bits of all backends, and times worked out by hand.

Bandwidths and bytes are powers of two, so that seconds are exact.
"""

from __future__ import annotations

import hashlib
import os
import tracemalloc
from contextlib import ExitStack
from itertools import count
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from localsgd import (
    Arena,
    Communicator,
    LocalSGD,
    ModelAverager,
    OverlappedSGD,
    PostLocalSGDOptimizer,
    ProportionalAverager,
    RankFailure,
    Survival,
    Timed,
    optim,
    run_threads,
)
from localsgd.comm.codecs import Int8
from localsgd.comm.communicator import Update
from localsgd.comm.transports.office import Receipt
from localsgd.simulate import Cluster, Faults, Link, Simulated, Stragglers, simulate
from support.averager_kinds import FIRST_AND_LATER, KINDS, Kind, arenas, train
from support.watchdog import WAIT_S

MIB_S = 8.0 * 2**20
HOST = Link("host", 1024 * MIB_S, 2.0**-20)
WAN = Link("wan", MIB_S, 0.25)
HEADER_BYTES = 24


def digest(comm: Communicator, kind: Kind) -> str:
    params = arenas(comm)
    averager = kind.make(comm)
    averager.begin(params)
    train(kind, averager, params, range(1, 10))
    return hashlib.sha256(b"".join(arena.flat.tobytes() for arena in params)).hexdigest()


@pytest.mark.parametrize(
    "layout",
    ["2+1", *(pytest.param(x, marks=pytest.mark.long) for x in ("1", "1+1", "0,2/1", "2+2", "4"))],
)
@pytest.mark.parametrize("name", FIRST_AND_LATER)
def test_every_averager_has_the_bits_of_threads(name: str, layout: str) -> None:
    workers = {"1": 1, "1+1": 2, "2+1": 3, "0,2/1": 3}.get(layout, 4)
    kind = KINDS[name]
    found = simulate(
        lambda comm: digest(comm, kind), workers=workers, hosts=layout, network=[HOST, WAN]
    )
    assert found.results == run_threads(workers, digest, kind, hosts=layout, deadline_s=WAIT_S)


@pytest.mark.parametrize(("update", "latencies"), [(None, 1), (lambda part, mean: None, 2)])
def test_a_round_between_two_hosts_takes_one_latency_or_two_and_its_bytes(
    update: Update | None, latencies: int
) -> None:
    """Two hosts send each other 2^16 bytes, which takes 2/32 s on a link of 1 MiB/s.

    With an update, each sends the half that the other host owns, and then what it made of its own.
    Headers are sent first, and nobody waits for them.
    """
    found = simulate(
        lambda comm: comm.allreduce(np.ones(2**14, np.float32), "mean", update=update),
        workers=2,
        network=[WAN],
        step_time_s=0.0,
    )
    (held,) = found.rounds
    assert found.between_bytes - held.between_bytes == 2 * HEADER_BYTES
    assert (held.begin_s, held.met_s, held.workers) == (0.0, 0.0, 2)
    assert held.between_bytes == 2 * 2**16
    assert held.end_s == latencies * 0.25 + 2 / 32 + HEADER_BYTES / 2**20
    assert found.seconds == [held.end_s, held.end_s]


@pytest.mark.parametrize(
    ("hosts", "options", "latencies"),
    [
        ("1+1", {}, 1),
        ("2+2", {"finite": True, "mix": 0.5}, 1),
        ("1+1+1", {}, 2),
        ("2+2", {"finite": True, "codec": Int8()}, 2),
        ("1+1", {"weight": 3.0}, 1),
        ("2+2", {"weight": 2.0}, 1),
        ("2+2", {"weight": 3.0}, 2),
    ],
)
def test_ranks_send_values_before_they_have_compared_their_calls(
    hosts: str, options: dict[str, Any], latencies: int
) -> None:
    """Unless the weights of other hosts may change the last bits of what they send."""

    def average(comm: Communicator, rounds: int) -> None:
        buffer = comm.allocate(100_000, np.float32)
        for _ in range(rounds):
            comm.allreduce(buffer, "mean", **options)

    def seconds(rounds: int) -> float:
        found = simulate(
            lambda comm: average(comm, rounds),
            workers=sum(map(int, hosts.split("+"))),
            hosts=hosts,
            network="host=1e18bit/s,0s; wan=1e18bit/s,1s",
            step_time_s=0.0,
        )
        return max(found.seconds)

    assert seconds(3) - seconds(2) == pytest.approx(latencies, rel=1e-6)


def test_workers_of_a_host_share_its_link() -> None:
    """Two workers of a host send a message each at once, of 96 KiB: 3/32 s each at 1 MiB/s."""

    def send(comm: Communicator) -> float:
        peer = (comm.rank + 2) % 4
        comm.sendrecv(np.ones(96 << 10, np.uint8), np.ones(96 << 10, np.uint8), peer, peer)
        return 0.0

    found = simulate(send, workers=4, hosts="2x2", network=[HOST, WAN], step_time_s=0.0)
    assert found.seconds == [0.25 + 3 / 32, 0.25 + 6 / 32] * 2


@pytest.mark.parametrize("sends", [True, False])
def test_a_hosts_link_carries_one_message_at_a_time_each_way(sends: bool) -> None:
    """Two messages take 3/32 s each, from host 0 to two others or from those to it."""

    def work(comm: Communicator) -> None:
        message = np.ones(96 << 10, np.uint8)
        one, all_others = {0: message}, {1: message, 2: message.copy()}
        mine = one if comm.rank else all_others
        comm.exchange(*((mine, {}) if sends == (comm.rank == 0) else ({}, mine)))

    found = simulate(work, workers=3, network=[WAN], step_time_s=0.0)
    assert max(found.seconds) == 0.25 + 6 / 32


@pytest.mark.parametrize("workers", [2, 4])
def test_a_round_within_a_host_takes_what_a_plan_says(workers: int) -> None:
    def average(comm: Communicator) -> None:
        comm.allreduce(comm.allocate(2**15, np.float32), "mean")

    found = simulate(
        average, workers=workers, hosts=f"1x{workers}", network=[HOST], step_time_s=0.0
    )
    (held,) = found.rounds
    planned = Cluster(1, workers, HOST, None).round_of(2**15, np.float32)
    assert held.host_bytes == workers * planned.host_bytes
    assert held.end_s - held.met_s == planned.seconds


def local_sgd(comm: Communicator) -> None:
    params = Arena({"w": np.ones(8)}, comm)
    training = LocalSGD(optim.SGD(params, lr=0.1), period=1, comm=comm)
    for _ in range(7):
        training.step()


def overlapped(comm: Communicator) -> None:
    params = Arena({"w": np.ones(8)}, comm)
    training = OverlappedSGD(optim.SGD(params, lr=0.1), period=4, delay=2, comm=comm)
    for _ in range(7):
        training.step()


def test_a_straggler_delays_a_synchronous_round_by_exactly_its_delay() -> None:
    """On links that no message has to wait for, as who is late changes whose are sent first."""
    far = Link("far", 2.0**100, 0.25)
    usual = simulate(local_sgd, workers=3, network=[far], step_time_s=1.0)
    late = simulate(local_sgd, workers=3, network=[far], step_time_s=1.0, stragglers={(1, 2): 5.0})
    met = [[held.met_s for held in found.rounds[-7:]] for found in (late, usual)]
    assert np.subtract(*met).tolist() == [0.0] + [5.0] * 6
    assert np.subtract(late.seconds, usual.seconds).tolist() == [5.0] * 3
    assert late.computed_s == [7.0, 12.0, 7.0]


def test_delayed_averaging_hides_a_straggler() -> None:
    """Rank 1 begins the round 1 s late; the others need it 2 s after they have begun it."""
    ways = [None, {(1, 2): 1.0}]
    usual, late = (
        simulate(overlapped, workers=3, network=[HOST], step_time_s=1.0, stragglers=stragglers)
        for stragglers in ways
    )
    assert late.seconds[0] == usual.seconds[0]
    assert late.seconds[2] == usual.seconds[2]
    assert late.seconds[1] == pytest.approx(usual.seconds[1] + 1.0)
    blocking = simulate(
        local_sgd, workers=3, network=[HOST], step_time_s=1.0, stragglers={(1, 2): 1.0}
    )
    assert blocking.seconds[0] > late.seconds[0] + 0.9


def test_a_slow_worker_takes_longer_for_every_step() -> None:
    found = simulate(local_sgd, workers=2, network=[HOST], step_time_s=1.0, speeds=[1.0, 0.5])
    assert found.computed_s == [7.0, 14.0]
    assert min(found.seconds) >= 14.0
    assert found.utilization == pytest.approx(0.75, abs=1e-3)


def test_steps_that_a_slow_worker_leaves_out_take_no_time() -> None:
    """After 7 steps of 1 and 2 s, 7 and 3.5 fit in a round: the next rounds take 7 s, not 14."""

    def work(comm: Communicator) -> list[tuple[int, float]]:
        arena, averager = Arena({"x": np.zeros(1)}, comm), ProportionalAverager(7, comm)
        rounds = list[tuple[int, float]]()
        while averager.step < 21:
            if averager.average_parameters(arena):
                rounds.append((averager.share, round(comm.now(), 6)))
        return rounds

    found = simulate(work, workers=2, network="1e15bit/s,0s", step_time_s=1.0, speeds=[1, 0.5])
    assert found.results == [[(share, at_s) for at_s in (14, 21, 28)] for share in (7, 3)]
    assert found.computed_s == [21, 26]


def test_schedules_of_time_go_by_the_virtual_time() -> None:
    """A round about every 5.5 s of steps of 1 s: the first after one, then after every fifth."""

    def work(comm: Communicator) -> list[int]:
        arena = Arena({"x": np.zeros(1)}, comm)
        training = PostLocalSGDOptimizer(optim.SGD(arena, lr=1.0), ModelAverager(Timed(5.5), comm))
        rounds = list[int]()
        for step in range(1, 20):
            before = training.averager.rounds
            training.step()
            rounds += [step] * (training.averager.rounds - before)
        return rounds

    found = simulate(work, workers=2, network="1e15bit/s,0s", step_time_s=1.0)
    assert found.results == [[1, 6, 11, 16]] * 2


def test_times_are_those_of_the_seed() -> None:
    def times(seed: int) -> Simulated[None]:
        return simulate(
            local_sgd,
            workers=4,
            hosts="2x2",
            network="host=50GB/s,1us; wan=100Mbit/s,50ms",
            step_time_s=0.1,
            stragglers=Stragglers(0.3, 2.0),
            seed=seed,
        )

    first = times(1)
    with ExitStack() as files:
        for _ in range(100):
            files.enter_context(Path(os.devnull).open())
        assert times(1) == first, "times depend on the process's file numbers"
    assert first.seconds != times(2).seconds


def surviving(comm: Communicator) -> int:
    params = Arena({"w": np.ones(8)}, comm)
    training = LocalSGD(optim.SGD(params, lr=0.1), period=2, comm=comm)
    Survival(training)
    for _ in range(8):
        training.step()
    return comm.size


def test_others_go_on_without_a_worker_that_is_lost() -> None:
    found = simulate(surviving, workers=3, network=[HOST], step_time_s=1.0, faults={1: 4.5})
    assert found.results == [2, 2]
    assert dict(found.lost) == {1: 4.5}


def test_faults_are_those_of_the_seed() -> None:
    def lost(seed: int) -> dict[int, float]:
        found = simulate(
            surviving, workers=4, network=[HOST], step_time_s=1.0, faults=Faults(16.0), seed=seed
        )
        return dict(found.lost)

    assert lost(3) == lost(3)
    assert len({tuple(lost(seed).items()) for seed in range(4)}) > 1


def test_what_a_worker_raises_is_raised() -> None:
    def fails(comm: Communicator) -> None:
        if comm.rank == 1:
            raise KeyError("of rank 1")
        comm.barrier()

    with pytest.raises(KeyError, match="of rank 1"):
        simulate(fails, workers=3, network=[WAN])


def test_workers_that_wait_for_one_another_are_told_that_nobody_can_go_on() -> None:
    def waits(comm: Communicator) -> None:
        if comm.rank == 0:
            comm.barrier()
        else:
            comm.sendrecv(np.ones(1), np.ones(1), 0, 0)

    with pytest.raises(RankFailure, match="no rank can continue"):
        simulate(waits, workers=2, network=[WAN])


def test_workers_look_about_twice_for_each_message(monkeypatch: pytest.MonkeyPatch) -> None:
    """An all-reduce sends three from each host to each other, and connecting a few more.

    With a look for all that are missing whenever one arrives, time would grow with the cube.
    """
    looks, look = count(), Receipt.done

    def counted(receipt: Receipt) -> bool:
        next(looks)
        return look(receipt)

    monkeypatch.setattr(Receipt, "done", counted)
    simulate(lambda comm: comm.allreduce(np.ones(1000), "sum"), workers=32, network=[WAN])
    assert next(looks) < 8 * 32 * 31


@pytest.mark.long
def test_twice_the_workers_take_about_twice_the_memory() -> None:
    """Less than three times: each hears from every host, but has no buffer for each."""

    def peak(workers: int) -> int:
        tracemalloc.start()
        try:
            simulate(lambda comm: comm.barrier(), workers=workers, network=[WAN], step_time_s=0.0)
            return tracemalloc.get_traced_memory()[1]
        finally:
            tracemalloc.stop()

    peak(2)
    assert peak(64) < 3 * peak(32)


@pytest.mark.parametrize(
    ("given", "words"),
    [
        ({"workers": 0}, "workers must be at least 1"),
        ({"workers": 1_024, "hosts": None}, "at most 262,144 .* got 1,047,552 .* hosts='128x8'"),
        ({"hosts": "2x3"}, "hosts must hold 4 ranks"),
        ({"network": [HOST]}, "network must have two levels for hosts 2[+]2"),
        ({"speeds": [1.0]}, "speeds must have one value for each of 4 workers, got 1"),
        ({"speeds": [1.0, 0.0, 1.0, 1.0]}, "the speed of rank 1 must be above 0"),
        ({"step_time_s": -1.0}, "step_time_s must be at least 0"),
        ({"faults": {4: 1.0}}, "faults must name ranks from 0 to 3, got 4"),
        ({"stragglers": {(9, 1): 1.0}}, "stragglers must name ranks from 0 to 3, got 9"),
        ({"stragglers": {(1, 0): 1.0}}, "stragglers must name steps from 1, got 0"),
        ({"stragglers": {(1, 1): -1.0}}, "stragglers must be seconds of at least 0, got -1"),
        ({"faults": {1: float("nan")}}, "faults must be seconds of at least 0, got nan"),
        ({"seed": -1}, "seed must be at least 0, got -1"),
        (
            {"stragglers": {1: 5.0}},
            r"stragglers .* {\(rank, step\): seconds}, got {1: 5.0}",
        ),
        ({"faults": {(1, 2): 5.0}}, r"faults must be .* {rank: seconds}, got {\(1, 2\): 5.0}"),
    ],
)
def test_what_does_not_fit_is_an_error(given: dict[str, object], words: str) -> None:
    usual = {"workers": 4, "hosts": "2x2", "network": [HOST, WAN]}
    with pytest.raises((TypeError, ValueError), match=words):
        simulate(local_sgd, **{**usual, **given})  # type: ignore[arg-type]
