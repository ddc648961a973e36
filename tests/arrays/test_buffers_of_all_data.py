"""Every rule of buffers against numpy over the data of all workers, also through checkpoints."""

from __future__ import annotations

import warnings
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from hypothesis import assume, given, settings
from hypothesis import strategies as st

from localsgd import (
    Arena,
    Buffers,
    Checkpoints,
    Communicator,
    Guard,
    LocalSGD,
    Variance,
    every,
    optim,
    run_threads,
)
from localsgd.arrays import WeightedMean

pytestmark = pytest.mark.main

CODES = 4
RULES = {"var": Variance("mean"), "low": "min", "high": "max", "codes": WeightedMean("used")}


def data_of(rank: int) -> tuple[np.ndarray, np.ndarray]:
    """Eight samples of a worker, and to which code each belongs; nobody uses the last one."""
    random = np.random.default_rng(rank)
    codes = np.concatenate([np.arange(CODES - 1), random.integers(CODES - 1, size=9 - CODES)])
    return random.normal(loc=3 * rank, scale=1 + rank, size=(8, 2)), codes


def statistics(samples: np.ndarray, codes: np.ndarray) -> dict[str, np.ndarray]:
    return {
        "mean": samples.mean(axis=0),
        "var": samples.var(axis=0),
        "low": samples.min(axis=0),
        "high": samples.max(axis=0),
        "codes": np.array(
            [samples[codes == code].mean(axis=0) for code in range(CODES - 1)] + [[0.5, 0.5]]
        ),
        "used": np.bincount(codes, minlength=CODES).astype(np.float64),
    }


def begin(comm: Communicator, **options: Any) -> tuple[LocalSGD, Arena, Buffers]:
    arena = Arena({"w": np.zeros(1)}, comm)
    values = {**statistics(*data_of(0)), "seen": np.array(0)}
    buffers = Buffers(values, RULES, comm)  # type: ignore[arg-type]
    return LocalSGD(optim.SGD(arena, lr=1.0), 4, buffers=buffers, **options), arena, buffers


def fill(buffers: Buffers, rank: int) -> None:
    for name, values in statistics(*data_of(rank)).items():
        buffers[name] = values
    buffers["seen"] = np.array(10 + rank)


def assert_are_of(found: dict[str, np.ndarray], ranks: list[int]) -> None:
    """The counts of codes are means of workers'. 1e-12 for rounding in float64."""
    data = [data_of(rank) for rank in ranks]
    wanted = statistics(*(np.concatenate(parts) for parts in zip(*data, strict=True)))
    wanted["used"] /= len(ranks)
    wanted["seen"] = np.array(10 + max(ranks))
    assert set(found) == set(wanted)
    for name, values in found.items():
        np.testing.assert_allclose(values, wanted[name], rtol=1e-12, err_msg=name)


@pytest.mark.parametrize(("old", "new"), [(2, 1), (2, 3), (4, 2), (3, 5)])
def test_rounds_and_other_numbers_of_ranks_give_the_statistics_of_all_data(
    old: int, new: int, tmp_path: Path
) -> None:
    def work(comm: Communicator, saved: bool) -> tuple[Any, Any]:
        training, arena, buffers = begin(comm)
        saves = Checkpoints(tmp_path, {"w": arena, "training": training}, comm, when=every(1))
        if saved:
            saves.load()
            loaded = buffers.state_dict()
        else:
            training.step()
            fill(buffers, comm.rank)
            saves.save(1)
            loaded = None
        saves.close()
        training.flush()
        return loaded, buffers.state_dict()

    for _, flushed in run_threads(old, work, False):
        assert_are_of(flushed, list(range(old)))
    with warnings.catch_warnings():
        warnings.filterwarnings("ignore", "the checkpoint was saved by")
        for loaded, flushed in run_threads(new, work, True):
            assert_are_of(loaded, list(range(old)))
            assert_are_of(flushed, list(range(old)))


@pytest.mark.parametrize("bad", [np.nan, np.inf])
def test_buffers_of_one_worker_that_are_not_finite_are_replaced(bad: float) -> None:
    """After a step that it has skipped; in the next round it gives again."""

    def work(comm: Communicator) -> list[dict[str, np.ndarray]]:
        training, arena, buffers = begin(comm)
        found = []
        for step in range(8):
            fill(buffers, comm.rank)
            if (comm.rank, step) == (1, 3):
                buffers["mean"] = np.array([0.0, bad])
                buffers["high"] = np.full(2, np.nan)
                buffers["seen"] = np.array(99)
                arena.grad.flat[:] = bad
                training.skip_step()
            else:
                training.step()
            if step % 4 == 3:
                found.append(buffers.state_dict())
        return found

    with pytest.warns(UserWarning, match="rank 1 takes buffers from the others"):
        results = run_threads(3, work, hosts="2+1")
    for first, second in results:
        assert_are_of(first, [0, 2])
        assert_are_of(second, [0, 1, 2])


def test_a_worker_that_a_guard_leaves_out_gives_no_buffers() -> None:
    def work(comm: Communicator) -> dict[str, np.ndarray]:
        training, arena, buffers = begin(comm, guard=Guard("leave out"))
        fill(buffers, 2 - comm.rank)
        arena.flat[:] = np.nan if comm.rank == 0 else 1.0
        training.flush()
        return buffers.state_dict()

    with pytest.warns(UserWarning, match="rank 0 left out of a round"):
        results = run_threads(3, work)
    for found in results:
        assert_are_of(found, [0, 1])


def test_buffers_that_are_finite_nowhere_do_not_keep_others_from_being_averaged() -> None:
    def work(comm: Communicator) -> tuple[bool, float]:
        training, _, buffers = begin(comm)
        fill(buffers, comm.rank)
        buffers["codes"] = np.full((CODES, 2), np.nan)
        training.flush()
        return bool(np.isnan(buffers["codes"]).all()), float(buffers["high"].max())

    high = max(data_of(rank)[0].max() for rank in range(2))
    assert run_threads(2, work) == [(True, high)] * 2


@pytest.mark.long
@settings(deadline=None, derandomize=True, max_examples=20)
@given(
    samples=st.lists(st.integers(0, 9), min_size=1, max_size=4).filter(any),
    records=st.booleans(),
    spoilt=st.sets(st.integers(0, 3)),
    seed=st.integers(0, 1000),
)
def test_any_weights_and_any_workers_that_are_not_finite(
    samples: list[int], records: bool, spoilt: set[int], seed: int
) -> None:
    """Means weigh workers by samples; maxima and counters are those of all that are finite."""
    size = len(samples)
    values = np.random.default_rng(seed).normal(size=(size, 3))
    values[:, 1:] = np.square(values[:, 1:])  # the mean, variance and number of uses of a worker
    weights = np.array(samples if records else [1] * size, dtype=float)
    finite = [rank for rank in range(size) if rank not in spoilt or weights[rank] == 0]
    assume(weights[finite].any())

    def work(comm: Communicator) -> dict[str, np.ndarray]:
        mean, var, used = values[comm.rank]
        training, _, buffers = begin(comm)
        bad = comm.rank in spoilt
        buffers["mean"] = np.array([np.nan if bad else mean, mean])
        buffers["var"] = np.array([var, np.inf if bad else var])
        buffers["codes"] = np.full((CODES, 2), mean)
        buffers["used"] = np.full(CODES, used)
        buffers["low"] = buffers["high"] = np.full(2, mean)
        buffers["seen"] = np.array(comm.rank)
        if records:
            training.record_samples(samples[comm.rank])
        training.flush()
        return buffers.state_dict()

    with warnings.catch_warnings():
        warnings.simplefilter("ignore")
        results = run_threads(size, work)
    shares = np.where(np.isin(np.arange(size), finite), weights, 0)
    means, variances, uses = values.T
    mean = np.average(means, weights=shares)
    wanted = {
        "mean": mean,
        "var": np.average(variances + (means - mean) ** 2, weights=shares),
        "used": np.average(uses, weights=shares),
        "codes": np.average(means, weights=shares * uses),
        "low": means[finite].min(),
        "high": means[finite].max(),
        "seen": max(finite),
    }
    for found in results:
        for name, value in wanted.items():
            np.testing.assert_allclose(found[name], value, rtol=1e-9, err_msg=name)
