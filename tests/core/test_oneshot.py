"""One average of plain arrays, arenas or gradients, now."""

from __future__ import annotations

import weakref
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
from localsgd.core import oneshot
from support.kernels import require_kernels
from support.oracle import same_bits, some_values, two_level_mean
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


def three_arrays(rank: int) -> list[Any]:
    return [np.full(shape, float(rank)) for shape in (2, (2, 3), 1)]


def test_later_calls_with_new_arrays_are_one_collective_without_checks_in_python(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    require_kernels()
    checked = []
    check = oneshot.arrays_to_average
    monkeypatch.setattr(oneshot, "arrays_to_average", lambda tree: checked.append(1) or check(tree))

    def work(comm: Communicator) -> None:
        before = comm.traffic.calls
        for step in range(5):
            grads = three_arrays(2 * step * comm.rank)
            named = {"w": np.full(4, 4.0 * comm.rank), "b": [np.zeros(1), None]}
            average_parameters(grads)
            average_parameters(named, comm)
            assert all((grad == step).all() for grad in grads)
            assert named["w"].tolist() == [2.0] * 4
        assert comm.traffic.calls - before == 10

    run_threads(2, work)
    # The first call with each of two models, on two ranks.
    assert len(checked) == 4


@pytest.mark.usefixtures("arithmetic")
@pytest.mark.parametrize("hosts", ["3", "1+1", "2+1", "1+1+1+1"])
@pytest.mark.parametrize("count", [100, 300_001])
def test_ranks_with_and_without_a_plan_get_the_same_bits(hosts: str, count: int) -> None:
    size = sum(map(int, hosts.split("+")))
    values = [some_values(rank, count, "float32") for rank in range(size)]

    def work(comm: Communicator) -> None:
        expected = two_level_mean(values, [1.0] * size, comm.topology)
        for _ in range(3):
            flat = values[comm.rank].copy()
            arrays = np.split(flat, [7, 50])
            # No plan fits an iterator.
            average_parameters(iter(arrays) if comm.rank == 1 else arrays, comm)
            assert same_bits(flat, expected)

    run_threads(size, work, hosts=hosts)


@pytest.mark.parametrize("hosts", ["2", "1+1"])
def test_a_planned_call_has_the_result_of_numpy_where_that_is_not_finite(hosts: str) -> None:
    rows = np.array([[np.inf, np.inf, np.nan, 1.5e308, 1.0], [np.inf, -np.inf, 0.0, -1.5e308, 2.0]])

    def work(comm: Communicator) -> None:
        for _ in range(3):
            flat = rows[comm.rank].copy()
            average_parameters(np.split(flat, [2]), comm)
            np.testing.assert_array_equal(flat, [np.inf, np.nan, np.nan, 0.0, 1.5])

    run_threads(2, work, hosts=hosts)


def test_a_plan_serves_only_its_group() -> None:
    def work(comm: Communicator) -> list[float]:
        pair = comm.split(comm.rank // 2)
        means = []
        for group in (comm, pair) * 2:
            arrays = three_arrays(comm.rank)
            average_parameters(arrays, group)
            means.append(arrays[2].item())
        return means

    assert run_threads(4, work) == [[1.5, 0.5] * 2] * 2 + [[1.5, 2.5] * 2] * 2


def test_a_plan_keeps_no_array_alive() -> None:
    def work(comm: Communicator) -> None:
        for _ in range(2):
            arrays = three_arrays(comm.rank)
            average_parameters(arrays, comm)
            last = weakref.ref(arrays.pop())
            assert last() is None

    run_threads(2, work)


@pytest.mark.parametrize("hosts", ["2", "1+1"])
def test_a_rank_with_a_plan_names_what_another_rank_has_changed(hosts: str) -> None:
    def work(comm: Communicator) -> None:
        transposed, frozen = three_arrays(1), three_arrays(1)
        transposed[1] = transposed[1].reshape(3, 2)
        frozen[0].flags.writeable = False
        for changed, message in [
            (transposed, r"array 1 float64\[2, 3\] on rank 0; array 1 float64\[3, 2\] on rank 1"),
            (frozen, "parameter '0' must be writeable"),
        ]:
            average_parameters(three_arrays(comm.rank), comm)
            arrays = changed if comm.rank else three_arrays(0)
            with pytest.raises(ValueError, match=message):
                average_parameters(arrays, comm)
            assert all((array == comm.rank).all() for array in arrays)
        comm.barrier()

    run_threads(2, work, hosts=hosts)


@pytest.mark.parametrize(
    ("params", "message"), [([np.zeros(2)], "must make the same call"), ([], "at least one")]
)
def test_a_rank_in_another_call_is_an_error_after_which_the_group_continues(
    params: Any, message: str
) -> None:
    def work(comm: Communicator) -> list[Any]:
        if comm.rank:
            with pytest.raises(MismatchError, match="rank 0: average_parameters.*rank 1: barrier"):
                comm.barrier()
        else:
            with pytest.raises(ValueError, match=message):
                average_parameters(params, comm)
        return comm.collect(comm.rank)

    assert run_threads(2, work) == [[0, 1]] * 2
