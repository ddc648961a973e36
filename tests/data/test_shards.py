"""Every sample exactly once an epoch, whoever takes it and however often the run stops."""

from __future__ import annotations

import json
import tracemalloc
import warnings
import zlib
from collections.abc import Iterator, Sequence
from itertools import islice
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from localsgd import (
    Arena,
    Checkpoints,
    Communicator,
    DiLoCo,
    MismatchError,
    ShardSampler,
    every,
    optim,
    run_threads,
    solo,
)
from support.workers import assert_named_by_all, outcomes

pytestmark = pytest.mark.main


def shards(size: int, samples: int, batch_size: int, **options: Any) -> list[ShardSampler]:
    return [
        ShardSampler(samples, batch_size, rank=rank, size=size, **{"seed": 3, **options})
        for rank in range(size)
    ]


def flat(batches: Sequence[np.ndarray]) -> list[int]:
    return [int(index) for batch in batches for index in batch]


def epoch_of(samplers: Sequence[ShardSampler]) -> list[int]:
    return [index for sampler in samplers for index in flat(list(sampler))]


@pytest.mark.parametrize("samples", [6, 7, 23, 24, 25, 100])
@pytest.mark.parametrize("size", [1, 2, 3, 4, 6])
def test_every_sample_is_dealt_exactly_once_an_epoch(size: int, samples: int) -> None:
    samplers = shards(size, samples, batch_size=4)
    for _ in range(3):
        assert sorted(epoch_of(samplers)) == list(range(samples))


@pytest.mark.parametrize("size", [1, 2, 3])
def test_drop_deals_full_batches_only_and_leaves_out_the_last_group(size: int) -> None:
    samplers = shards(size, 26, batch_size=4, remainder="drop")
    dealt = [list(sampler) for sampler in samplers]
    assert {len(batch) for batches in dealt for batch in batches} == {4}
    assert {len(batches) for batches in dealt} == {26 // (4 * size)}
    indices = [index for batches in dealt for index in flat(batches)]
    assert len(set(indices)) == len(indices) == 26 // (4 * size) * 4 * size


def test_the_deal_is_a_group_at_a_time_like_cards() -> None:
    """Ranks take every third sample of a group.

    Of 16 samples groups have 2 · 3, 2 · 3 and 4. Of 14 the last would have 2, too few for three
    ranks, so the last two groups have 4. Of 5 in batches of 1 the first takes the rest along.
    """

    def dealt(samples: int, batch_size: int) -> list[list[list[int]]]:
        samplers = shards(3, samples, batch_size, shuffle=False)
        return [[batch.tolist() for batch in sampler] for sampler in samplers]

    assert dealt(16, 2) == [
        [[0, 3], [6, 9], [12, 15]],
        [[1, 4], [7, 10], [13]],
        [[2, 5], [8, 11], [14]],
    ]
    assert dealt(14, 2) == [
        [[0, 3], [6, 9], [10, 13]],
        [[1, 4], [7], [11]],
        [[2, 5], [8], [12]],
    ]
    assert dealt(5, 1) == [[[0, 3]], [[1, 4]], [[2]]]


@pytest.mark.parametrize("remainder", ["keep", "drop"])
@pytest.mark.parametrize("samples", [13, 24, 25, 35])
def test_lengths_are_those_of_the_loop(samples: int, remainder: str) -> None:
    samplers = shards(3, samples, batch_size=4, remainder=remainder)
    (count,) = {len(list(sampler)) for sampler in samplers}
    assert {(len(sampler), sampler.steps_per_epoch) for sampler in samplers} == {(count, count)}


def test_workers_with_samples_of_their_own_have_any_number_of_batches() -> None:
    def work(comm: Communicator) -> tuple[int, list[int]]:
        count = (3, 6, 15, 39)[comm.rank]
        sampler = ShardSampler(count, 3, seed=(7, comm.rank), rank=0, size=1)
        batches = list(sampler)
        return len(batches), sorted(flat(batches))

    dealt = run_threads(4, work)
    assert [batches for batches, _ in dealt] == [1, 2, 5, 13]
    assert [indices for _, indices in dealt] == [list(range(n)) for n in (3, 6, 15, 39)]


def test_epochs_seeds_and_workers_with_their_own_samples_have_orders_of_their_own() -> None:
    sampler = ShardSampler(50, 50, seed=3, rank=0, size=1)
    orders = [flat(list(sampler)) for _ in range(3)]
    for seed in (4, (3, 0), (3, 1)):
        orders.append(flat(list(ShardSampler(50, 50, seed=seed, rank=0, size=1))))
    assert len({tuple(order) for order in orders}) == 6
    again = ShardSampler(50, 50, seed=3, rank=0, size=1)
    assert [flat(list(again)) for _ in range(3)] == orders[:3]


def test_the_order_does_not_depend_on_the_number_of_workers() -> None:
    """With equal groups of 12 every step's workers share the same samples."""

    def groups(size: int) -> list[list[int]]:
        dealt = [list(sampler) for sampler in shards(size, 48, batch_size=12 // size)]
        return [sorted(flat([batches[step] for batches in dealt])) for step in range(4)]

    assert groups(1) == groups(2) == groups(3) == groups(4)


def test_a_batch_may_be_changed() -> None:
    sampler = ShardSampler(6, 3, seed=0, shuffle=False)
    for batch in sampler:
        batch += 100
    assert flat(list(sampler)) == [0, 1, 2, 3, 4, 5]


@pytest.mark.parametrize("stop", range(10))
def test_resume_equals_never_stopped(stop: int) -> None:
    """Stopped anywhere in two epochs of 4 or 5 batches, between epochs too."""

    def steps(sampler: ShardSampler) -> list[tuple[int, list[int]]]:
        taken = []
        while sampler.epoch < 2:
            for batch in sampler:
                taken.append((sampler.epoch, batch.tolist()))
                states.append(json.dumps(sampler.state_dict()))
        return taken

    for rank in range(2):
        states: list[str] = []
        whole = steps(ShardSampler(17, 2, seed=5, rank=rank, size=2))
        saved = json.loads(states[min(stop, len(whole) - 1)])
        resumed = ShardSampler(17, 2, seed=5, rank=rank, size=2)
        resumed.load_state_dict(saved)
        assert steps(resumed) == whole[stop + 1 :]


def test_leaving_the_loop_keeps_the_position() -> None:
    sampler = ShardSampler(10, 2, seed=0, shuffle=False)
    for batch in sampler:
        if 4 in batch:
            break
    assert (sampler.epoch, sampler.position) == (0, 6)
    assert flat(list(sampler)) == [6, 7, 8, 9]
    assert (sampler.epoch, sampler.position) == (1, 0)


def until_the_last(sampler: ShardSampler) -> Iterator[np.ndarray]:
    for count, batch in enumerate(sampler, 1):
        yield batch
        if count == len(sampler):
            break


@pytest.mark.parametrize(
    "loop",
    [
        lambda sampler: islice(sampler, len(sampler)),
        lambda sampler: (batch for _, batch in zip(range(4), sampler, strict=False)),
        until_the_last,
    ],
)
def test_an_epoch_ends_with_the_loop_that_took_its_last_batch(loop: Any) -> None:
    """Also if that has not asked for one more: else every second epoch would be empty."""
    sampler = ShardSampler(16, 4, seed=0, rank=0, size=1)
    for epoch in range(3):
        assert sampler.epoch == epoch
        assert sorted(flat(list(loop(sampler)))) == list(range(16))


def test_a_loop_goes_on_from_a_position_that_is_loaded_in_it() -> None:
    sampler = ShardSampler(10, 2, seed=0, shuffle=False)
    saved = sampler.state_dict()
    dealt = []
    for batch in sampler:
        dealt.append(batch[0])
        if len(dealt) == 3:
            sampler.load_state_dict(saved)
    assert dealt == [0, 2, 4, 0, 2, 4, 6, 8]


def test_there_is_one_order_at_a_time_and_none_is_made_to_save(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Of 100 million samples an order has 800 MB, and takes seconds to make or to sum up."""

    def peak() -> int:
        most = tracemalloc.get_traced_memory()[1]
        tracemalloc.reset_peak()
        return most

    samples = 200_000
    tracemalloc.start()
    try:
        sampler = ShardSampler(samples, 1000, seed=0, rank=0, size=1)
        order = peak()
        for _ in islice(sampler, 201):
            pass
        assert sampler.epoch == 1
        next(iter(sampler))
        saved = sampler.state_dict()
        sampler.load_state_dict({**saved, "epoch": 7})
        next(iter(sampler))
        assert peak() < 1.5 * order
        with monkeypatch.context() as patch:
            patch.setattr(zlib, "crc32", None)
            saved = sampler.state_dict()
            sampler.epoch += 1
            saved = sampler.state_dict()
            sampler.load_state_dict(saved)
        assert peak() < 1.1 * order
    finally:
        tracemalloc.stop()


def test_the_position_of_an_earlier_version_is_loaded() -> None:
    """Saved at 4fa9198, whose next batch was [0, 2]; with a checksum of the epoch's own order."""
    sampler = ShardSampler(6, 2, seed=3, rank=0, size=1)
    saved = {"samples": 6, "seed": [3], "shuffle": True, "epoch": 2, "position": 4}
    sampler.load_state_dict({**saved, "order": 2245242179})
    assert flat(list(sampler)) == [0, 2]


def test_an_epoch_ends_though_its_finished_loop_is_still_there() -> None:
    sampler = ShardSampler(8, 2, seed=0, shuffle=False)
    loops = []
    for epoch in range(3):
        loops.append(iter(sampler))
        assert flat([next(loops[epoch]) for _ in range(4)]) == list(range(8))


def test_trainings_end_and_resume_where_the_last_group_is_small(tmp_path: Path) -> None:
    """65 samples in batches of 32 for two workers: 33 in the first step of an epoch, then 32.

    Stopped in the third epoch, and resumed by two ranks and by three, which keep these steps.
    """

    def train(comm: Communicator, until: int, folder: str) -> tuple[int, int, int]:
        params = Arena({"w": np.zeros(1)}, comm)
        training = DiLoCo(optim.SGD(params, lr=0.1), 4)
        sampler = ShardSampler(65, 32, seed=0, comm=comm)
        parts = {"params": params, "training": training, "sampler": sampler}
        saves = Checkpoints(tmp_path / folder, parts, comm, when=every(1))
        saves.load()
        for _ in range(sampler.epoch, until):
            for batch in sampler:
                params.grad["w"] += len(batch)
                training.step()
                saves.after(training.averager.step)
                if training.averager.step == 5:
                    break
        saves.close()
        training.flush()
        return training.averager.step, sampler.epoch, sampler.position

    for size in (2, 3):
        assert run_threads(2, train, 3, str(size)) == [(5, 2, 33)] * 2
        with warnings.catch_warnings():
            warnings.filterwarnings("ignore", "the checkpoint was saved by 2 ranks")
            assert run_threads(size, train, 4, str(size)) == [(8, 4, 0)] * size


def test_positions_that_had_drifted_apart_are_loaded() -> None:
    """Saved at 4fa9198 after 5 steps: rank 0 had two batches an epoch, and rank 1 one."""

    def work(comm: Communicator) -> tuple[int, int]:
        sampler = ShardSampler(65, 32, seed=0, comm=comm)
        saved = {**sampler.state_dict(), "epoch": [2, 4][comm.rank], "position": 64}
        del saved["batch_size"]
        sampler.load_state_dict(saved)
        return sampler.epoch, sampler.position

    assert run_threads(2, work) == [(2, 64)] * 2


def test_a_shard_of_ones_own_choice_stays_when_the_group_changes() -> None:
    sampler = ShardSampler(8, 2, seed=0, shuffle=False, rank=1, size=2)
    sampler.regroup()
    assert flat(list(sampler)) == [1, 3, 5, 7]


@pytest.mark.parametrize(("before", "after"), [(4, 2), (2, 3), (1, 4), (4, 1)])
def test_another_number_of_workers_takes_over_what_is_left(before: int, after: int) -> None:
    def first(comm: Communicator) -> tuple[list[int], dict[str, Any]]:
        sampler = ShardSampler(50, 3, seed=9, comm=comm)
        list(sampler)
        taken: list[np.ndarray] = []
        for batch in sampler:
            taken.append(batch)
            if len(taken) == 2:
                break
        return flat(taken), sampler.state_dict()

    started = run_threads(before, first)
    (state,) = {json.dumps(state) for _, state in started}

    def second(comm: Communicator) -> tuple[list[int], list[int]]:
        sampler = ShardSampler(50, 5, seed=9, comm=comm)
        sampler.load_state_dict(json.loads(state))
        assert sampler.epoch == 1
        return flat(list(sampler)), flat(list(sampler))

    ended = run_threads(after, second)
    dealt = [index for indices, _ in started for index in indices]
    dealt += [index for indices, _ in ended for index in indices]
    assert sorted(dealt) == list(range(50))
    assert sorted(index for _, indices in ended for index in indices) == list(range(50))


INVALID: list[tuple[dict[str, Any], type[Exception], str]] = [
    ({"samples": 0}, ValueError, "samples must be at least 1, got 0"),
    ({"samples": 2.0}, TypeError, "samples must be an integer, got 2.0"),
    ({"samples": 2}, ValueError, "samples must be at least one for each of 3 workers, got 2"),
    ({"batch_size": 0}, ValueError, "batch_size must be at least 1, got 0"),
    ({"batch_size": True}, TypeError, "batch_size must be an integer, got True"),
    ({"seed": -1}, ValueError, "seed must be at least 0, got -1"),
    ({"seed": 0.5}, TypeError, "seed must be an integer, got 0.5"),
    ({"seed": ()}, ValueError, "seed must be one or more integers, got none"),
    ({"shuffle": 1}, TypeError, "shuffle must be True or False, got 1"),
    ({"remainder": "pad"}, ValueError, "remainder must be 'keep' or 'drop', got 'pad'"),
    ({"rank": 1}, ValueError, "rank and size must be given together and instead of comm"),
    ({"rank": 0, "size": 3}, ValueError, "given together and instead of comm"),
]
VALID: dict[str, Any] = {"samples": 20, "batch_size": 4, "seed": 0}


@pytest.mark.parametrize(("given", "error", "message"), INVALID)
def test_invalid_input_of_one_rank_raises_there_and_names_that_rank_elsewhere(
    given: dict[str, Any], error: type[Exception], message: str
) -> None:
    def work(comm: Communicator) -> ShardSampler:
        return ShardSampler(comm=comm, **{**VALID, **(given if comm.rank == 1 else {})})

    assert_named_by_all(outcomes(3, work), error, message, "samplers")


def test_too_few_samples_for_full_batches_is_an_error_on_every_rank() -> None:
    for outcome in outcomes(
        3, lambda comm: ShardSampler(11, 4, seed=0, comm=comm, remainder="drop")
    ):
        assert type(outcome) is ValueError
        assert "samples must be at least a batch of 4 for each of 3 workers, got 11" in str(outcome)


def test_more_ranks_than_samples_is_an_error_on_every_rank() -> None:
    for outcome in outcomes(4, lambda comm: ShardSampler(3, 1, seed=0, comm=comm)):
        assert type(outcome) is ValueError
        assert "samples must be at least one for each of 4 workers, got 3" in str(outcome)


@pytest.mark.parametrize(
    ("name", "value", "difference"),
    [
        ("samples", 21, "samples=20 on ranks 0, 2; samples=21 on rank 1"),
        ("seed", 1, r"seed=\[0\] on ranks 0, 2; seed=\[1\] on rank 1"),
        ("shuffle", False, "shuffle=True on ranks 0, 2; shuffle=False on rank 1"),
        ("remainder", "drop", "remainder='keep' on ranks 0, 2; remainder='drop' on rank 1"),
    ],
)
def test_a_difference_between_ranks_names_the_argument(
    name: str, value: object, difference: str
) -> None:
    def work(comm: Communicator) -> ShardSampler:
        return ShardSampler(comm=comm, **{**VALID, **({name: value} if comm.rank == 1 else {})})

    for outcome in outcomes(3, work):
        with pytest.raises(MismatchError, match=f"must be equal on every rank, got {difference}"):
            raise outcome


@pytest.mark.parametrize(("rank", "size"), [(3, 3), (-1, 3), (0, 0)])
def test_a_shard_must_exist(rank: int, size: int) -> None:
    with pytest.raises(ValueError, match="must be (below size|at least)"):
        ShardSampler(20, 4, seed=0, rank=rank, size=size)


@pytest.mark.parametrize(
    ("change", "message"),
    [
        ({"samples": 21}, "samples must be 20 as in this sampler, got 21"),
        ({"seed": [1]}, r"seed must be \[0\] as in this sampler, got \[1\]"),
        ({"shuffle": False}, "shuffle must be True as in this sampler, got False"),
        ({"position": 21}, "position must be at most 20 samples, got 21"),
        ({"epoch": -1}, "epoch must be at least 0, got -1"),
        ({"order": 7}, "the order of epoch 1 must be the one it was saved with"),
        ({"order": None}, "the order of epoch 1 must be the one it was saved with"),
    ],
)
def test_a_state_that_does_not_fit_is_refused_and_changes_nothing(
    change: dict[str, Any], message: str
) -> None:
    saved = ShardSampler(comm=solo(), **VALID)
    list(saved)
    sampler = ShardSampler(comm=solo(), **VALID)
    next(iter(sampler))
    before = sampler.state_dict()
    with pytest.raises(ValueError, match=message):
        sampler.load_state_dict({**saved.state_dict(), **change})
    state = saved.state_dict()
    del state["position"]
    with pytest.raises(ValueError, match="the state dict of a sampler must have 'position'"):
        sampler.load_state_dict(state)
    nothing: Any = None
    with pytest.raises(ValueError, match="sampler must have 'samples', got None"):
        sampler.load_state_dict(nothing)
    assert sampler.state_dict() == before


def test_ranks_that_load_different_positions_are_named() -> None:
    def work(comm: Communicator) -> None:
        sampler = ShardSampler(comm=comm, **VALID)
        if comm.rank == 2:
            next(iter(sampler))
        sampler.load_state_dict(sampler.state_dict())

    for outcome in outcomes(3, work):
        with pytest.raises(MismatchError, match="epoch 0, sample 0 on ranks 0, 1; epoch 0, sample"):
            raise outcome
