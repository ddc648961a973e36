"""A flush gives all workers the mean of their parameters, and is no outer step."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace

import numpy as np
import pytest

from localsgd import Arena, Communicator, ModelAverager, StreamingAverager, every, run_threads
from support.averager_kinds import FIRST_AND_LATER, KINDS, arenas, nesterov, train
from support.marked import long

pytestmark = pytest.mark.main


def bits(params: list[Arena]) -> list[str]:
    return [arena.flat.tobytes().hex() for arena in params]


@pytest.mark.parametrize("hosts", ["2", *long("2+1")])
# Workers of push-sum get the mean of their numerators.
@pytest.mark.parametrize("name", sorted({*KINDS} - {"push-sum"}))
def test_all_workers_get_the_mean_and_a_second_flush_changes_nothing(name: str, hosts: str) -> None:
    kind = replace(KINDS[name], samples=False)

    def work(comm: Communicator) -> None:
        params, averager = arenas(comm), kind.make(comm)
        averager.begin(params)
        for steps in (range(1, 4), range(4, 6)):
            train(kind, averager, params, steps)
            if isinstance(averager, StreamingAverager):
                averager.land(params)
            means = [np.mean(comm.gather(arena.flat), 0, np.float64) for arena in params]
            averager.flush(params)
            for arena, mean in zip(params, means, strict=True):
                np.testing.assert_allclose(arena.flat, mean, rtol=1e-5, atol=1e-6)
            flushed = bits(params)
            assert comm.collect(flushed) == [flushed] * comm.size
            averager.flush(params)
            assert bits(params) == flushed

    run_threads(sum(map(int, hosts.split("+"))), work, hosts=hosts)


@pytest.mark.parametrize("name", FIRST_AND_LATER)
def test_right_after_a_round_it_changes_nothing(name: str) -> None:
    kind = KINDS[name]

    def work(comm: Communicator) -> None:
        params, averager = arenas(comm), kind.make(comm)
        averager.begin(params)
        step = 1
        while not train(kind, averager, params, range(step, step + 1))[0]:
            step += 1
        before = bits(params)
        averager.flush(params)
        assert bits(params) == before

    if kind.equal:
        run_threads(3, work, hosts="2+1")


@pytest.mark.parametrize(
    "make",
    [
        lambda comm: ModelAverager(every(3), comm, outer=nesterov()),
        lambda comm: StreamingAverager(3, 1, comm, outer=nesterov()),
    ],
    ids=["diloco", "streaming"],
)
def test_the_next_outer_step_has_all_that_was_moved(
    make: Callable[[Communicator], ModelAverager],
) -> None:
    """Workers move by 1 and 3 a step from 10; the flush after step 2 gives both 14."""

    def work(comm: Communicator) -> list[float]:
        params, averager = Arena({"w": np.full(2, 10.0)}, comm, grad=False), make(comm)
        averager.begin(params)
        found = []
        for step in range(3):
            params.flat[...] += 1 + 2 * comm.rank
            averager.average_parameters(params)
            if step == 1:
                averager.flush(params)
            found.append(float(params["w"][0]))
        return found

    # Nesterov's first step of rate 0.7 and momentum 0.9 goes 0.7 * 1.9 times as far as the mean.
    last = 10 + 0.7 * 1.9 * (16 - 10)
    for rank, found in enumerate(run_threads(2, work)):
        assert found == pytest.approx([11 + 2 * rank, 14, last])
