"""Rounds without a barrier between simulated hosts: links take their time, workers are lost."""

from __future__ import annotations

from collections.abc import Mapping

import numpy as np
import pytest

from localsgd import Arena, Communicator, DecoupledDiLoCo, optim
from localsgd.simulate import Simulated, simulate
from support.on_time import require_streaming

NETWORK = "host=50GB/s,1us; wan={rate},10ms"
RATES = ["250kbit/s", "5Mbit/s"]
SIZES = (("a", 3), ("b", 5), ("c", 2))
# Owners look around every 50 ms at least, so that longer steps take longer to simulate.
STEPS, STEP_S, SILENT_S = 40, 0.2, 1.0


def trained(
    hosts: str, faults: Mapping[int, float] | None = None, rate: str = "500Mbit/s"
) -> Simulated[tuple[float, bytes, int]]:
    """Four workers: how long their steps took, the model, and how many merges were taken."""

    def body(comm: Communicator) -> tuple[float, bytes, int]:
        arena = Arena({name: np.ones(1000) for name in "abcd"}, comm)
        sgd = optim.SGD(arena, lr=0.05)
        training = DecoupledDiLoCo(sgd, 8, 2, delay=2, lost_after_s=SILENT_S, staleness=10**9)
        begin, taken = 0.0, 0
        for number in range(STEPS):
            if number == 1:
                # In the first they meet.
                begin = comm.computed()
            arena.grad.flat[:] = arena.flat - np.sin(number + comm.rank)
            training.step()
            lines = training.averager.rule.part.new_events()
            taken += sum(line["kind"] == "take" for line in lines)
        took_s = comm.computed() - begin
        training.flush()
        return took_s, arena.flat.tobytes(), taken

    network = NETWORK.format(rate=rate)
    return simulate(
        body, workers=4, hosts=hosts, network=network, step_time_s=STEP_S, faults=faults, seed=1
    )


@pytest.mark.parametrize(
    ("hosts", "faults"),
    [
        pytest.param("4", {3: 10}, marks=pytest.mark.long),
        pytest.param("2+2", {0: 10}, marks=pytest.mark.long),
        ("2+2", {0: 10, 1: 20}),
        pytest.param("1+1+1+1", {0: 10, 2: 20, 1: 30}, marks=pytest.mark.long),
        # Behind the last step, in the flush.
        ("2+1+1", {2: STEPS + 0.2}),
    ],
)
def test_those_that_are_left_wait_for_nobody_and_end_equal(
    hosts: str, faults: dict[int, float]
) -> None:
    """``faults``: after how many steps which worker is lost."""
    left = trained(hosts, {rank: steps * STEP_S for rank, steps in faults.items()}).results
    assert len(left) >= 4 - len(faults)
    assert [took_s for took_s, *_ in left] == pytest.approx(
        [(STEPS - 1) * STEP_S] * len(left), abs=1e-9
    )
    assert len({model for _, model, _ in left}) == 1


def test_a_slow_link_carries_fewer_merges() -> None:
    """Merges of 16 kB, half of the model, take 0.5 s there, and copies as long."""
    slow, fast = (sum(taken for *_, taken in trained("3+1", rate=rate).results) for rate in RATES)
    assert 0 < slow < fast


@pytest.mark.parametrize("hosts", ["2+1", pytest.param("1+1+1", marks=pytest.mark.long)])
def test_on_time_it_is_streaming_diloco_to_the_bit(hosts: str) -> None:
    def body(comm: Communicator) -> None:
        ours, theirs = (
            Arena({name: np.arange(count, dtype=np.float64) for name, count in SIZES}, comm)
            for _ in range(2)
        )
        require_streaming(comm, ours, theirs, period=6, delay=2, mixing=0.25)

    simulate(
        body, workers=3, hosts=hosts, network=NETWORK.format(rate="1Gbit/s"), step_time_s=STEP_S
    )
