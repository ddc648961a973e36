"""``ShardSampler`` with batch sizes that differ between workers, and the weights that follow."""

from __future__ import annotations

import warnings
from collections.abc import Callable, Sequence
from typing import Any

import numpy as np
import pytest

from localsgd import (
    Arena,
    AutoSGD,
    Communicator,
    LocalSGD,
    RankFailure,
    ShardSampler,
    StreamingDiLoCo,
    optim,
    run_threads,
)
from localsgd.simulate import simulate


@pytest.mark.parametrize("sizes", [(32, 8), (1, 1, 2), (1, 5, 2)])
def test_every_sample_comes_once_in_equally_many_batches_that_fit(sizes: Sequence[int]) -> None:
    def work(comm: Communicator) -> None:
        for samples in [*range(comm.size, 20), 41, 81, 1000]:
            sampler = ShardSampler(samples, sizes[comm.rank], seed=0, comm=comm)
            batches = [batch.tolist() for batch in sampler]
            assert comm.collect(len(batches)) == [len(sampler)] * comm.size
            every = comm.collect([index for batch in batches for index in batch])
            assert sorted(index for own in every for index in own) == [*range(samples)]
            assert all(len(batch) == sizes[comm.rank] for batch in batches[:-2])
            # Five samples cannot make two steps of three workers.
            spare = sizes == (1, 1, 2) and samples % 4 == 1
            assert all(1 <= len(batch) <= sizes[comm.rank] + spare for batch in batches)

    run_threads(len(sizes), work)


def test_a_state_of_equal_batches_continues_with_the_same_global_batches() -> None:
    whole = ShardSampler(40, 8, seed=1, rank=0, size=1)
    next(iter(whole))
    state, wanted = whole.state_dict(), [batch.tolist() for batch in whole]

    def work(comm: Communicator) -> list[list[int]]:
        sampler = ShardSampler(40, (6, 2)[comm.rank], seed=1, comm=comm)
        sampler.load_state_dict(state)
        return [batch.tolist() for batch in sampler]

    assert [a + b for a, b in zip(*run_threads(2, work), strict=True)] == wanted


def test_the_remaining_workers_keep_their_batch_sizes() -> None:
    def work(comm: Communicator) -> list[list[int]]:
        sampler = ShardSampler(8, (5, 3, 1)[comm.rank], seed=0, comm=comm, shuffle=False)
        comm.progress[0] = 2
        with pytest.raises(RankFailure):
            comm.barrier()
        comm.shrink()
        sampler.regroup()
        return [batch.tolist() for batch in sampler]

    found = simulate(work, workers=3, network="1Gbit/s,1ms", step_time_s=1, faults={0: 1.0})
    assert found.results == [[[0, 1, 2], [4, 5, 6]], [[3], [7]]]


def mean_gradient(method: Callable[[Any], Any], loop: Callable[..., None]) -> list[float]:
    """Of four steps with batches of 24 and 8, whose gradients are 1 and 5."""

    def work(comm: Communicator) -> float:
        params = Arena({"w": np.zeros(1)}, comm)
        training = method(optim.SGD(params, lr=1.0))

        def step() -> None:
            params.grad["w"] += (1, 5)[comm.rank]
            training.step()

        loop(ShardSampler(128, (24, 8)[comm.rank], seed=0, comm=comm), training, step)
        training.flush()
        return -float(params["w"][0]) / 4

    return run_threads(2, work)


def local(inner: Any) -> LocalSGD:
    return LocalSGD(inner, period=4)


@pytest.mark.parametrize(
    "method",
    [
        local,
        lambda inner: LocalSGD(inner, period=2, warmup_steps=2),
        lambda inner: AutoSGD(inner, settings={}),
        lambda inner: AutoSGD(inner, settings={0: {"period": 4}}),
        lambda inner: StreamingDiLoCo(inner, 8, 1),
    ],
)
def test_workers_are_weighted_by_their_batches(method: Callable[[Any], Any]) -> None:
    def loop(sampler: ShardSampler, training: Any, step: Callable[[], None]) -> None:
        for _ in sampler:
            step()

    assert mean_gradient(method, loop) == [2, 2]


def test_recorded_samples_replace_the_size_of_the_batch() -> None:
    def loop(sampler: ShardSampler, training: Any, step: Callable[[], None]) -> None:
        for _ in sampler:
            training.record_samples(7)
            step()

    assert mean_gradient(local, loop) == [3, 3]


def test_the_batch_of_a_skipped_step_does_not_count() -> None:
    def loop(sampler: ShardSampler, training: Any, step: Callable[[], None]) -> None:
        for number, _ in enumerate(sampler):
            training.skip_step() if number and not sampler.rank else step()

    assert mean_gradient(local, loop) == [pytest.approx((24 * 1 + 32 * 20) / 56 / 4)] * 2


@pytest.mark.parametrize("warmup_steps", [0, 4])
def test_a_worker_that_stops_early_has_only_the_weight_of_its_steps(warmup_steps: int) -> None:
    def loop(sampler: ShardSampler, training: Any, step: Callable[[], None]) -> None:
        with training.uneven():
            for number, _ in enumerate(sampler):
                if number and not sampler.rank:
                    break
                step()

    found = mean_gradient(lambda inner: LocalSGD(inner, 4, warmup_steps=warmup_steps), loop)
    assert found == [pytest.approx(((2 + 3 * 5) if warmup_steps else (24 + 32 * 20) / 56) / 4)] * 2


def test_steps_after_the_whole_sampler_was_read_give_a_warning() -> None:
    def loop(sampler: ShardSampler, training: Any, step: Callable[[], None]) -> None:
        for _ in [*sampler]:
            step()

    with warnings.catch_warnings(record=True) as said:
        warnings.simplefilter("always")
        assert mean_gradient(local, loop) == [3, 3]
    assert ["call record_samples(len(batch))" in str(it.message) for it in said] == [True, True]
