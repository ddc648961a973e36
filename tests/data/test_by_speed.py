"""``ShardSampler(by_speed=True)`` on a simulated clock."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import nullcontext
from itertools import islice
from typing import Any

import numpy as np
import pytest

from localsgd import (
    Arena,
    AutoSGD,
    Communicator,
    DecoupledDiLoCo,
    LocalSGD,
    ShardSampler,
    optim,
    run_threads,
)
from localsgd.data import shards
from localsgd.simulate import simulate
from support.workers import outcomes

NETWORK = "host=100Gbit/s,0s; wan=1Gbit/s,1ms"
SAMPLE_S = 0.01


def local(inner: Any) -> LocalSGD:
    return LocalSGD(inner, period=8)


def train(
    seconds: Callable[[int, int, int], float],
    *,
    hosts: str = "1+1",
    method: Callable[[Any], Any] = local,
    read: Callable[[ShardSampler], Iterator[Any]] = iter,
    largest: Sequence[int | None] = (None,) * 3,
    state: dict[str, Any] | None = None,
    **options: Any,
) -> Any:
    """An epoch of 100 steps, whose ``seconds`` depend on rank, step and batch size."""
    delays: dict[tuple[int, int], float] = {}

    def work(comm: Communicator) -> tuple[list[list[int]], dict[str, Any]]:
        rank, batches = comm.rank, []
        training = method(optim.SGD(Arena({"w": np.zeros(4)}, comm), lr=0.1))
        sampler = ShardSampler(
            3000 * comm.size, 30, seed=0, comm=comm, by_speed=True, largest=largest[rank]
        )
        if state is not None:
            sampler.load_state_dict(state)
        for step, batch in enumerate(read(sampler), 1):
            batches.append(batch.tolist())
            delays[rank, step] = seconds(rank, step, len(batch))
            training.step()
        training.flush()
        return batches, sampler.state_dict()

    workers = sum(map(int, hosts.split("+")))
    return simulate(
        work,
        workers=workers,
        hosts=hosts,
        network=NETWORK,
        step_time_s=1e-6,
        stragglers=delays,
        **options,
    )


def sizes(run: Any, step: int = -1) -> list[int]:
    return [len(batches[step]) for batches, _ in run.results]


def slower(times: float) -> Callable[[int, int, int], float]:
    return lambda rank, step, samples: SAMPLE_S * samples * (times if rank else 1)


def assert_has_the_global_batches(run: Any) -> None:
    steps = zip(*(batches for batches, _ in run.results), strict=True)
    whole = ShardSampler(3000 * len(run.results), 30 * len(run.results), seed=0, rank=0, size=1)
    assert [[it for own in step for it in own] for step in steps] == [it.tolist() for it in whole]


@pytest.mark.parametrize("method", [local, AutoSGD, lambda inner: AutoSGD(inner, settings={})])
@pytest.mark.parametrize(("times", "shares"), [(1, [30, 30]), (2, [40, 20]), (4, [48, 12])])
def test_two_machines_reach_nine_tenths_of_their_joint_speed(
    method: Callable[[Any], Any], times: int, shares: list[int]
) -> None:
    run = train(slower(times), method=method)
    assert sizes(run) == shares
    assert 6000 / max(run.seconds) >= 0.9 * (1 + 1 / times) / SAMPLE_S
    assert_has_the_global_batches(run)


@pytest.mark.parametrize(("times", "exact_s"), [(3, 0.8), (4, 0.6), (5, 3.0), (9, 0.7)])
def test_auto_sgd_chooses_for_the_steps_that_the_shares_have_shortened(times, exact_s):
    """It makes its first choice while batches are equal, and steps long enough to hide more.

    On these links, local steps pay once the steps are short.
    """
    values, delays, steps = 20_000, {}, 70

    def work(comm):
        params = Arena({f"w{i}": np.zeros(values // 4, np.float32) for i in range(4)}, comm)
        training, ends_s = AutoSGD(optim.SGD(params, lr=0.01), synchronous=False), []
        sampler = ShardSampler(60 * steps, 30, seed=0, comm=comm, by_speed=True)
        for step, batch in enumerate(sampler, 1):
            delays[comm.rank, step] = slower(times)(comm.rank, step, len(batch))
            params.grad.flat[:] = params.flat - 1 - comm.rank
            training.step()
            ends_s.append(comm.computed())
        training.flush()
        return ends_s[-1] - ends_s[-25]

    network = f"wan={32 * values / exact_s:.0f}bit/s,0.1ms"
    run = simulate(work, workers=2, network=network, step_time_s=1e-6, stragglers=delays)
    # By default workers may wait for a tenth of the time.
    assert 24 * max(delays[0, steps], delays[1, steps]) >= 0.9 * max(run.results)


def test_shares_even_out_steps_with_a_fixed_cost() -> None:
    """0.2 + 0.01 · 52 = 0.4 + 0.04 · 8; in proportion to the first times, shares are 46 and 14."""
    run = train(lambda rank, step, samples: (0.4 + 0.04 * samples, 0.2 + 0.01 * samples)[not rank])
    assert sizes(run) == [52, 8]


def test_a_very_slow_worker_keeps_two_samples() -> None:
    assert sizes(train(slower(100))) == [58, 2]


def test_shares_follow_a_change_of_speed_but_not_a_pause() -> None:
    def seconds(rank: int, step: int, samples: int) -> float:
        return slower(1 if step < 50 else 1 / 3)(rank, step, samples) + 9 * (
            step == 19 and not rank
        )

    run = train(seconds)
    assert {tuple(sizes(run, step)) for step in range(50)} == {(30, 30)}
    assert sizes(run) == [15, 45]


def test_no_batch_exceeds_largest_on_hosts_with_different_numbers_of_workers() -> None:
    run = train(
        lambda rank, *others: slower(4)(rank == 2, *others), hosts="2+1", largest=[25, None, 40]
    )
    assert max(map(len, run.results[0][0])) == 25
    assert sizes(run) == [25, 52, 13]
    assert_has_the_global_batches(run)


def test_loaders_may_read_ahead_by_different_amounts(monkeypatch: pytest.MonkeyPatch) -> None:
    def read(sampler: ShardSampler) -> Iterator[Any]:
        """Calls the sampler as torch's loader with processes does."""
        ahead = 6 * sampler.rank
        monkeypatch.setattr(shards, "loader_prefetch", lambda: ahead)
        loop = iter(sampler)
        coming = [*islice(loop, ahead)]
        while coming := [*coming, *islice(loop, 1)]:
            yield coming.pop(0)

    run = train(slower(4), read=read)
    assert sizes(run) == [48, 12]
    assert_has_the_global_batches(run)


def test_a_resumed_run_starts_with_the_saved_shares_as_far_as_they_fit() -> None:
    state = train(slower(4), read=lambda sampler: islice(sampler, 90)).results[1][1]
    assert sizes(train(slower(4), state=state), 0) == [48, 12]
    assert sizes(train(slower(4), state=state, largest=[40, None]), 0) == [40, 20]
    assert sizes(train(slower(1), state=state)) == [30, 30]


def test_the_remaining_workers_balance_again() -> None:
    run = train(
        lambda rank, *others: slower(4)(rank == 2, *others),
        hosts="1+1+1",
        method=lambda inner: LocalSGD(inner, period=8, fault_tolerant=True),
        faults={0: 10.0},
    )
    assert sizes(run, -3) == [48, 12]


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"largest": 4}, "largest limits the batches of by_speed=True"),
        (
            {"largest": 3, "by_speed": True},
            r"room for the 8 samples of a step, got room for \[3, 3",
        ),
    ],
)
def test_largest_must_make_sense(options: dict[str, Any], message: str) -> None:
    for outcome in outcomes(2, lambda comm: ShardSampler(99, 4, seed=0, comm=comm, **options)):
        with pytest.raises(ValueError, match=message):
            raise outcome


@pytest.mark.parametrize("method", [local, lambda inner: DecoupledDiLoCo(inner, 8, 1)])
def test_workers_must_take_the_same_steps(method: Callable[[Any], Any]) -> None:
    def work(comm: Communicator) -> None:
        sampler = ShardSampler(99, 4, seed=0, comm=comm, by_speed=True)
        training = method(optim.SGD(Arena({"w": np.zeros(4)}, comm), lr=0.1))
        with training, training.uneven() if method is local else nullcontext():
            batches = iter(sampler)
            next(batches)
            training.step()
            with pytest.raises(ValueError, match=r"same steps, got uneven\(\) or a method"):
                next(batches)

    run_threads(2, work)
