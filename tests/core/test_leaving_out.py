"""``Guard("leave out")`` and ``uneven()`` together with hierarchies, buffers and resuming."""

from __future__ import annotations

import numpy as np
import pytest

from localsgd import (
    Arena,
    Buffers,
    Checkpoints,
    Guard,
    HierarchicalModelAverager,
    LocalSGD,
    NotFiniteError,
    OverlappedSGD,
    PostLocalSGDOptimizer,
    StreamingDiLoCo,
    every,
    optim,
    run_threads,
)

pytestmark = [
    pytest.mark.main,
    pytest.mark.filterwarnings("ignore:.*NaN or infinity", "ignore:the checkpoint was"),
]

LEAVES = Guard("leave out")


def in_a_hierarchy(comm, with_nan):
    params = Arena({"w": np.zeros(2)}, comm)
    averager = HierarchicalModelAverager({2: "host", 4: "world"}, comm=comm, guard=LEAVES)
    training = PostLocalSGDOptimizer(optim.SGD(params, lr=1.0), averager)
    for step in range(5):
        params.grad["w"][...] = np.nan if step == 1 and comm.rank in with_nan else -1
        training.step()
    return params["w"].tolist()


@pytest.mark.parametrize("with_nan", [{2}, {0, 1}])
def test_a_host_whose_workers_all_have_nan_continues_from_the_other_hosts(with_nan):
    assert run_threads(3, in_a_hierarchy, with_nan, hosts="2+1") == [[5, 5]] * 3


def test_a_hierarchy_raises_if_all_workers_have_nan():
    with pytest.raises(NotFiniteError, match="round after step 5"):
        run_threads(3, in_a_hierarchy, {0, 1, 2}, hosts="2+1")


def test_the_finite_parameters_of_a_worker_with_nan_are_left_out_too():
    def work(comm):
        first, second = (Arena({name: np.zeros(2)}, comm) for name in "ab")
        training = LocalSGD(optim.SGD([first, second], lr=1.0), 1, guard=LEAVES)
        first.grad["a"][...] = -1e30 if comm.rank else -1
        second.grad["b"][...] = [-1e30, np.nan] if comm.rank else -1
        training.step()
        return [*first["a"], *second["b"]]

    assert run_threads(2, work) == [[1] * 4] * 2


@pytest.mark.parametrize(
    ("steps", "nan_step", "moved"),
    [([8, 2], (1, 1), 8), ([4, 2], (1, 1), 4), ([3, 3], (1, 1), 3), ([8, 4], (0, 6), 4)],
    ids=["in a later round", "in the last round", "in the flush", "on the last worker with data"],
)
def test_a_worker_is_left_out_after_its_data_or_that_of_others_has_ended(steps, nan_step, moved):
    def work(comm):
        params = Arena({"w": np.zeros(1)}, comm)
        training = LocalSGD(optim.SGD(params, lr=1.0, momentum=1e-30), 4, guard=LEAVES)
        with training.uneven():
            for step in range(steps[comm.rank]):
                params.grad["w"][...] = np.nan if (comm.rank, step) == nan_step else -1
                training.step()
        # Momentum that was not reset would spoil this step.
        training.step()
        return params["w"].item()

    assert run_threads(2, work) == [moved] * 2


@pytest.mark.parametrize("before", [4, 3])
@pytest.mark.parametrize("with_nan", [0, 1])
@pytest.mark.parametrize("size", [1, 2])
def test_another_number_of_workers_resumes_without_the_one_with_nan(
    size, with_nan, before, tmp_path
):
    def work(comm, steps):
        params = Arena({"w": np.zeros(2)}, comm)
        # Without a guard, NaN is saved, as it was by earlier releases.
        training = LocalSGD(optim.SGD(params, lr=1.0, momentum=1e-30), 8, guard=None)
        parts = {"params": params, "training": training}
        saves = Checkpoints(tmp_path, parts, comm, when=every(6))
        for step in range(saves.load() or 0, steps):
            params.grad["w"][...] = [np.nan, 1e30] if (comm.rank, step) == (with_nan, 3) else -1
            training.step()
            saves.after(step + 1)
        saves.close()
        return params["w"].tolist()

    run_threads(before, work, 6)
    with pytest.warns(UserWarning, match=f"is loaded without the values of rank {with_nan}"):
        assert run_threads(size, work, 7) == [[7, 7]] * size


@pytest.mark.parametrize("steps", [[8, 6], [8, 0], [0, 0]])
@pytest.mark.parametrize("method", [StreamingDiLoCo, OverlappedSGD])
def test_workers_are_equal_after_uneven_data_with_buffers_and_running_rounds(method, steps):
    def work(comm):
        params = Arena({name: np.zeros(1) for name in "abcd"}, comm)
        buffers = Buffers({"mean": np.zeros(1)}, comm=comm)
        training = method(optim.SGD(params, lr=0.1), period=4, buffers=buffers)
        buffers["mean"] += comm.rank
        with training.uneven():
            for _ in range(steps[comm.rank]):
                params.grad.flat[:] = params.flat - 10 * comm.rank - 1
                training.step()
        return [*params.flat, *buffers["mean"]]

    first, second = run_threads(2, work)
    assert first == second


def test_a_worker_that_is_left_out_loses_state_that_no_other_has():
    """Worker 0 has skipped its only step, so it has no momentum to replace that of worker 1."""

    def work(comm):
        params = Arena({"w": np.zeros(1)}, comm)
        training = LocalSGD(optim.SGD(params, lr=1.0, momentum=0.5), 1, guard=LEAVES, state="mean")
        params.grad["w"][...] = np.nan
        training.step() if comm.rank else training.skip_step()
        params.grad["w"][...] = -1 - 2 * comm.rank
        training.step()
        return params["w"].item()

    assert run_threads(2, work) == [2, 2]
