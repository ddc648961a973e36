"""One average of plain arrays, arenas or gradients, now."""

from __future__ import annotations

from typing import Any

import numpy as np
import pytest

from localsgd import (
    NON_MEMBER,
    Communicator,
    MismatchError,
    average_parameters,
    run_threads,
)
from support.workers import assert_named_by_all, filled, outcomes

pytestmark = pytest.mark.main


def test_one_average_of_plain_arrays_in_place() -> None:
    def work(comm: Communicator) -> list[list[float]]:
        base = np.zeros((3, 4))
        strided = base[:, ::2]
        strided[...] = comm.rank
        plain = np.full((2, 2), 4.0 * comm.rank, np.float32)
        average_parameters([plain, strided], comm)
        assert base[:, 1::2].tolist() == [[0.0] * 2] * 3
        return [plain.reshape(-1).tolist(), strided.reshape(-1).tolist()]

    assert run_threads(3, work) == [[[4.0] * 4, [1.0] * 6]] * 3


def test_one_average_of_an_arena_its_gradients_or_a_mapping() -> None:
    def work(comm: Communicator) -> None:
        arena = filled(comm, comm.rank)
        arena.grad.flat[...] = 10.0 * comm.rank
        average_parameters(arena)
        average_parameters(arena.grad, comm)
        named = {"a": np.array(3.0 * comm.rank)}
        average_parameters(named, comm)
        assert arena.flat.tolist() == [1.0] * 3
        assert arena.grad.flat.tolist() == [10.0] * 3
        assert named["a"] == 3.0

    run_threads(3, work)


def test_one_average_of_a_mapping_goes_by_name() -> None:
    def work(comm: Communicator) -> None:
        w, v = np.full(2, 1.0 + comm.rank), np.full(2, 10.0 + comm.rank)
        average_parameters({"w": w, "v": v} if comm.rank else {"v": v, "w": w}, comm)
        assert (w.tolist(), v.tolist()) == ([2.0] * 2, [11.0] * 2)
        alone = np.array(3.0 * comm.rank)
        average_parameters(alone, comm)
        assert alone == 3.0

    run_threads(3, work)
    found = outcomes(2, lambda comm: average_parameters({"ab"[comm.rank]: np.zeros(1)}, comm))
    for outcome in found:
        assert isinstance(outcome, MismatchError)
        assert "array 'a' float64[1] on rank 0; array 'b' float64[1] on rank 1" in str(outcome)


def test_one_average_by_no_member_changes_nothing() -> None:
    def work(comm: Communicator) -> list[float]:
        pair = comm.split(0 if comm.rank < 2 else None)
        assert (pair is NON_MEMBER) == (comm.rank == 2)
        array = np.full(2, 2.0**comm.rank)
        average_parameters([array], pair)
        return array.tolist()

    assert run_threads(3, work) == [[1.5, 1.5], [1.5, 1.5], [4.0, 4.0]]


@pytest.mark.parametrize(
    ("params", "error", "message"),
    [
        ([np.zeros(2, int)], TypeError, "must be one of float16"),
        ([], ValueError, "at least one"),
        (3.0, TypeError, "got a float: a number cannot change in place"),
        (np.lib.stride_tricks.as_strided(np.zeros(1), (2,), (0,)), ValueError, "overlap itself"),
        ([[1.0]], TypeError, "must be a plain numpy array, got a list"),
    ],
)
def test_one_average_of_invalid_arrays_is_an_error_on_all(
    params: Any, error: type[Exception], message: str
) -> None:
    def work(comm: Communicator) -> None:
        average_parameters(params if comm.rank == 1 else [np.zeros(2)], comm)

    assert_named_by_all(outcomes(2, work), error, message, "params")


def test_one_average_of_different_arrays_is_an_error_on_all() -> None:
    for outcome in outcomes(2, lambda comm: average_parameters([np.zeros(2 + comm.rank)], comm)):
        assert isinstance(outcome, MismatchError)
        assert "array 0 float64[2] on rank 0; array 0 float64[3] on rank 1" in str(outcome)
