"""``ShardSampler`` with batch sizes that differ between workers, and the weights that follow."""

from __future__ import annotations

import time
import warnings
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from itertools import chain, cycle, islice, pairwise, repeat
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
    solo,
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


def test_the_first_step_on_a_list_of_the_batches_is_refused() -> None:
    def loop(sampler: ShardSampler, training: Any, step: Callable[[], None]) -> None:
        assert [*sampler]
        with pytest.raises(ValueError, match=r"by list\(\) .* record_samples\(len\(batch\)\)"):
            step()
        assert training.steps == 0

    mean_gradient(local, loop)


def test_a_list_of_the_batches_has_the_recorded_weights() -> None:
    def loop(sampler: ShardSampler, training: Any, step: Callable[[], None]) -> None:
        for batch in [*sampler]:
            training.record_samples(len(batch))
            step()

    assert mean_gradient(local, loop) == [2, 2]


def test_a_list_of_equal_batches_needs_no_weights() -> None:
    def loop(sampler: ShardSampler, training: Any, step: Callable[[], None]) -> None:
        for _ in [*ShardSampler(32, 4, seed=0)]:
            step()

    assert mean_gradient(local, loop) == [3, 3]


@pytest.mark.filterwarnings("ignore:a ShardSampler with unequal batches")
def test_a_training_with_other_data_may_evaluate_with_unequal_batches() -> None:
    def loop(sampler: ShardSampler, training: Any, step: Callable[[], None]) -> None:
        for _ in range(4):
            step()
            assert [*sampler]

    assert mean_gradient(local, loop) == [3, 3]


@pytest.mark.filterwarnings("ignore:a ShardSampler with unequal batches")
def test_a_model_of_one_worker_may_train_on_a_list_of_unequal_batches() -> None:
    def loop(sampler: ShardSampler, training: Any, step: Callable[[], None]) -> None:
        probe = local(optim.SGD(Arena({"w": np.zeros(1)}, solo()), lr=1.0))
        for _ in [*sampler]:
            probe.step()
        assert probe.steps == 4

    mean_gradient(local, loop)


def epochs(sampler: ShardSampler) -> Iterator[Any]:
    return chain.from_iterable(repeat(sampler))


def grouped(batches: Any, count: int) -> Iterator[list[Any]]:
    rest = iter(batches)
    return iter(lambda: [*islice(rest, count)], [])


def evaluating(sampler: ShardSampler, other: ShardSampler, most: int = 99) -> Iterator[list[Any]]:
    return ([batch] for batch in epochs(sampler) if [*islice(other, most)])


def after_a_pass(sampler: ShardSampler) -> Iterator[list[Any]]:
    assert [*sampler]
    return grouped(epochs(sampler), 1)


def in_a_thread(sampler: ShardSampler) -> Iterator[list[Any]]:
    with ThreadPoolExecutor(1) as pool:
        yield from grouped(pool.map(next, [epochs(sampler)] * 12), 1)


# Each gets the sampler and a function that makes another, and yields the batches of each step.
KNOWN_LOOPS: dict[str, Callable[..., Any]] = {
    "an evaluation before the step": lambda it, make: evaluating(it, make(5, 5)),
    "one with unequal batches": lambda it, make: evaluating(it, make(2, 8)),
    "a part of one": lambda it, make: evaluating(it, make(2, 8), 2),
    "a pass before training": lambda it, _: after_a_pass(it),
    "accumulation": lambda it, _: (step for _ in range(9) for step in grouped(it, 3)),
    "accumulation across epochs": lambda it, _: grouped(epochs(it), 3),
    "two steps on a batch": lambda it, _: ([batch] for batch in epochs(it) for _ in "12"),
    "a new iterator for each batch": lambda it, _: ([next(iter(it))] for _ in range(12)),
}
UNKNOWN_LOOPS: dict[str, Callable[..., Any]] = {
    "reading ahead": lambda it, _: ([batch] for batch, _ in pairwise(epochs(it))),
    "reading in chunks": lambda it, _: grouped(chain.from_iterable(grouped(epochs(it), 3)), 1),
    "reading in a thread": lambda it, _: in_a_thread(it),
    "two samplers": lambda it, make: zip(epochs(it), epochs(make(5, 5)), strict=True),
    "leaving batches out": lambda it, _: ([batch] for n, batch in enumerate(epochs(it)) if n != 4),
}


def weights_of(
    loop: Callable[..., Any], *, period: int = 0, records: bool = False, by_speed: bool = False
) -> tuple[list[float], list[float], int]:
    """The second worker's weight and its part of the samples in 12 steps, and the warnings."""

    def work(comm: Communicator) -> tuple[list[float], list[float]]:
        params, weights, parts = Arena({"w": np.zeros(1)}, comm), [], []
        inner = optim.SGD(params, lr=1.0)
        training = LocalSGD(inner, period) if period else AutoSGD(inner, settings={})
        # The last batches have one sample each.
        sampler = ShardSampler(66, (12, 4)[comm.rank], seed=0, comm=comm, by_speed=by_speed)
        steps = loop(sampler, lambda *sizes: ShardSampler(40, sizes[comm.rank], seed=0, comm=comm))
        for batches in islice(steps, 12):
            parts.append(sum(map(len, batches)))
            time.sleep(0.01 * by_speed * comm.rank)
            if records:
                training.record_samples(parts[-1])
            params["w"][:], params.grad["w"][:] = 0, -comm.rank
            training.step()
            weights.append(params["w"].item())
        return weights, [b / (a + b) for a, b in zip(*comm.collect(parts), strict=True)]

    with warnings.catch_warnings(record=True) as said:
        warnings.simplefilter("always")
        found = run_threads(2, work)[0]
    return *found, sum("call record_samples(len(batch))" in str(it.message) for it in said)


@pytest.mark.parametrize("name", KNOWN_LOOPS)
def test_a_step_has_the_weight_of_the_samples_that_it_trained_on(name: str) -> None:
    for options in ({}, {"period": 1}, {"by_speed": True}):
        weights, parts, warned = weights_of(KNOWN_LOOPS[name], **options)
        assert weights == pytest.approx(parts) and not warned


@pytest.mark.parametrize("name", UNKNOWN_LOOPS)
def test_each_worker_warns_once_if_these_are_unknown_and_not_recorded(name: str) -> None:
    assert weights_of(UNKNOWN_LOOPS[name])[2] == 2
    weights, parts, warned = weights_of(UNKNOWN_LOOPS[name], records=True)
    assert weights == pytest.approx(parts) and not warned


def test_the_second_pass_of_cycle_is_refused_unless_samples_are_recorded() -> None:
    def loop(sampler: ShardSampler, make: object) -> Iterator[list[Any]]:
        return grouped(cycle(sampler), 1)

    with pytest.raises(ValueError, match=r"itertools\.cycle"):
        weights_of(loop)
    weights, parts, warned = weights_of(loop, records=True)
    assert weights == pytest.approx(parts) and not warned


def test_a_thread_that_has_read_a_whole_epoch_on_one_worker_gives_a_warning() -> None:
    def loop(sampler: ShardSampler, make: object) -> Iterator[list[Any]]:
        with ThreadPoolExecutor(1) as pool:
            first = pool.submit(next, batches := iter(sampler)).result()
            if len(first) == 4:
                pool.submit(list, batches).result()
            yield [first]

    assert weights_of(loop)[2] == 2
