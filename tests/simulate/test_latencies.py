"""How many latencies a call takes between hosts, on a link where nothing else takes time."""

from __future__ import annotations

from collections.abc import Callable

import numpy as np
import pytest

from localsgd import Arena, DiLoCo, StreamingDiLoCo, average_parameters, every, optim
from localsgd.comm import Communicator
from localsgd.comm.codecs import Int8
from localsgd.gossip import GossipAverager, ring
from localsgd.simulate import Cluster, Link, simulate

FAST = "host=1e15bit/s,0s; wan=1e15bit/s,1s"


def latencies_of(call: Callable[[Communicator, Arena], object], hosts: str) -> float:
    """How many latencies each further call takes."""

    def total(calls: int) -> float:
        def work(comm: Communicator) -> None:
            arena = Arena({"w": np.ones(1_000, np.float32)}, comm)
            for _ in range(calls):
                call(comm, arena)

        workers = sum(map(int, hosts.split("+")))
        return max(simulate(work, workers=workers, hosts=hosts, network=FAST).seconds)

    return (total(22) - total(2)) / 20


@pytest.mark.long
@pytest.mark.parametrize("hosts", ["1+1", "2+2", "3+2+1"])
def test_small_values_travel_with_what_is_compared(hosts: str) -> None:
    calls = {
        1: [
            lambda comm, arena: comm.collect({"loss": 1.0}),
            lambda comm, arena: comm.allreduce(arena.flat, "mean"),
            lambda comm, arena: average_parameters(arena),
        ],
        2: [
            lambda comm, arena: comm.allreduce(arena.flat, "mean", update=lambda part, mean: None),
            lambda comm, arena: comm.allreduce(arena.flat, "mean", codec=Int8()),
        ],
    }
    for latencies, some in calls.items():
        for call in some:
            assert latencies_of(call, hosts) == pytest.approx(latencies, abs=0.1)


def test_a_round_of_diloco_takes_two_latencies() -> None:
    def total(steps: int) -> float:
        def work(comm: Communicator) -> None:
            arena = Arena({"w": np.ones(1_000, np.float32)}, comm)
            optimizer = DiLoCo(optim.SGD(arena, lr=0.1), 2)
            for _ in range(steps):
                optimizer.step()

        return max(simulate(work, workers=2, hosts="1+1", network=FAST).seconds)

    assert total(22) - total(2) == pytest.approx(10 * 2, abs=0.5)


def test_a_streaming_method_starts_in_few_latencies_however_many_fragments() -> None:
    """Two to compare arguments, and one each for the weights, the plan, memory and the barrier."""

    def start(fragments: int) -> float:
        def work(comm: Communicator) -> float:
            arena = Arena({str(i): np.ones(9, np.float32) for i in range(6)}, comm)
            inner = optim.SGD(arena, lr=0.1)
            comm.barrier()
            begin = comm.now()
            StreamingDiLoCo(inner, 60, fragments).step()
            comm.barrier()
            return comm.now() - begin

        return sum(simulate(work, workers=2, hosts="1+1", network=FAST).results) / 2

    assert [round(start(fragments)) for fragments in (2, 6)] == [6, 6]


def test_gossip_takes_two_latencies_whatever_the_size_of_the_model() -> None:
    """One to compare what neighbors do, one for the parameters."""

    def one_round(count: int) -> float:
        def work(comm: Communicator) -> float:
            arena = Arena({"w": np.ones(count, np.float32)}, comm, grad=False)
            averager = GossipAverager(every(1), ring(), comm)
            comm.barrier()
            begin = comm.now()
            averager.average_parameters(arena)
            return comm.now() - begin

        return max(simulate(work, workers=2, hosts="1+1", network=FAST).results)

    assert [round(one_round(count)) for count in (1_000, 2_000_000)] == [2, 2]


@pytest.mark.parametrize("hosts", ["1+1", "2+2"])
@pytest.mark.parametrize("memory", ["shared", "private"])
def test_a_large_round_fills_a_distant_link(hosts: str, memory: str) -> None:
    """A link that takes 1 s for all bytes of the host: nothing but 3 latencies comes on top."""
    count = 2_000_000
    bits_a_second = 32 * count

    def work(comm: Communicator) -> float:
        buffer = comm.allocate(count, np.float32)
        if memory == "private":
            buffer = np.zeros(count, np.float32)
        comm.allreduce(buffer, "mean")
        begin = comm.now()
        comm.allreduce(buffer, "mean")
        return comm.now() - begin

    network = f"host=1e15bit/s,0s; wan={bits_a_second}bit/s,100ms"
    workers = sum(map(int, hosts.split("+")))
    found = simulate(work, workers=workers, hosts=hosts, network=network)
    assert max(found.results) < 1.0 + 3 * 0.1 + 0.1


@pytest.mark.main
@pytest.mark.parametrize(
    ("hosts", "count", "bit_s", "updates", "queues"),
    [
        (2, 250_000, 3e8, False, False),
        (2, 2_000, 3e6, True, False),
        (4, 250_000, 3e8, False, False),
        (3, 3_000_000, 1e9, False, False),
        (4, 20_000, 1e8, False, True),
        (4, 1_000_000, 1e9, True, True),
        (8, 1_000_000, 1e9, False, True),
    ],
)
def test_a_round_on_a_slow_and_distant_link_takes_the_planned_time(
    hosts, count, bit_s, updates, queues
):
    """The plan ignores that headers and short messages can queue at a receiver."""

    def work(comm):
        values = np.ones(count, np.float32)
        comm.barrier()
        begin = comm.now()
        comm.allreduce(values, "mean", update=(lambda part, mean: None) if updates else None)
        return comm.now() - begin

    link = Link("wan", bit_s, 0.02)
    job = simulate(work, workers=hosts, network=[link], step_time_s=0)
    planned = Cluster(hosts, 1, None, link).round_of(count, np.float32, updates=updates)
    assert 1 <= max(job.results) / planned.seconds < (1.2 if queues else 1.01)
