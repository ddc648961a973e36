"""A load of only the weights is no progress for an outer step."""

import numpy as np
import pytest

from localsgd import (
    Arena,
    Checkpoints,
    DiLoCo,
    ModelAverager,
    PostLocalSGDOptimizer,
    every,
    optim,
    outer,
    run_threads,
)

OPTIMUM = 10.0


def with_momentum(comm):
    return ModelAverager(every(2), comm, outer=outer.SGD(0.7, momentum=0.9, nesterov=True))


def descend(w):
    w -= 0.1 * (w - OPTIMUM)


class Descent:
    def __init__(self, w):
        self.param_groups = [{"params": [w]}]

    def step(self):
        descend(self.param_groups[0]["params"][0])


def method(comm):
    params = Arena({"w": np.zeros(3)}, comm)
    training = DiLoCo(optim.SGD(params, lr=0.1), 2)

    def step():
        params.grad["w"] += params["w"] - OPTIMUM
        training.step()

    return params, training, step


def own_optimizer(comm):
    params = {"w": np.zeros(3)}
    training = PostLocalSGDOptimizer(Descent(params["w"]), with_momentum(comm))
    return params, training, training.step


def bare(comm, params):
    averager = with_momentum(comm)
    averager.begin(params)

    def step():
        descend(params["w"])
        averager.average_parameters(params)

    return params, averager, step


def bare_with_arena(comm):
    return bare(comm, Arena({"w": np.zeros(3)}, comm))


def bare_with_arrays(comm):
    return bare(comm, {"w": np.zeros(3)})


def after_loading(comm, folder, make, steps, part, begins=False):
    """The weights after some steps, a load of one part, and two more rounds."""
    saved = {"params": {"w": np.full(3, OPTIMUM)}, "history": {"w": np.ones(3)}}
    with Checkpoints(folder, saved, comm, when=every(1)) as saves:
        saves.save(1)
    params, training, step = make(comm)
    parts = {"params": params, "training": training, "history": {"w": np.zeros(3)}}
    with Checkpoints(folder, parts, comm, when=every(100)) as saves:
        for _ in range(steps):
            step()
        if part is not None:
            saves.load(parts=[part])
        if begins:
            training.begin(params)
        for _ in range(4):
            step()
    return params["w"].tolist()


@pytest.mark.parametrize("steps", [0, 3, 4])
@pytest.mark.parametrize("make", [method, own_optimizer, bare_with_arena])
def test_a_loaded_optimum_stays(make, steps, tmp_path):
    assert run_threads(2, after_loading, tmp_path, make, steps, "params") == [[OPTIMUM] * 3] * 2


@pytest.mark.parametrize("steps", [0, 4])
def test_an_averager_of_plain_arrays_must_begin_again(steps, tmp_path):
    with pytest.raises(ValueError, match=r"begin\(params\)"):
        run_threads(2, after_loading, tmp_path / "a", bare_with_arrays, steps, "params")
    found = run_threads(2, after_loading, tmp_path / "b", bare_with_arrays, steps, "params", True)
    assert found == [[OPTIMUM] * 3] * 2


@pytest.mark.parametrize("make", [method, own_optimizer, bare_with_arena, bare_with_arrays])
def test_another_part_leaves_the_outer_momentum(make, tmp_path):
    loaded = run_threads(2, after_loading, tmp_path / "a", make, 4, "history")
    assert loaded == run_threads(2, after_loading, tmp_path / "b", make, 4, None)
