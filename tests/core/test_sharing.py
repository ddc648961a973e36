"""Several trainings on parts of one arena, as of a generator and a discriminator."""

from __future__ import annotations

import gc
from typing import Any
from weakref import ref

import numpy as np
import pytest

from localsgd import (
    SCAFFOLD,
    Arena,
    Communicator,
    DiLoCo,
    LocalSGD,
    ModelAverager,
    OverlappedSGD,
    PostLocalSGDOptimizer,
    SlowMo,
    every,
    optim,
    run_threads,
    solo,
)

pytestmark = pytest.mark.main


def parts(comm: Communicator, make: Any, lr: float = 1.0) -> tuple[Arena, list[LocalSGD]]:
    arena = Arena({"g": np.zeros(1), "d": np.zeros(1)}, comm)
    return arena, [make(optim.SGD(arena.subset(name), lr=lr)) for name in arena]


@pytest.mark.parametrize(
    "make", [lambda o: DiLoCo(o, 4), lambda o: SlowMo(o, 4), lambda o: OverlappedSGD(o, 4)]
)
def test_methods_with_more_than_a_mean_refuse_to_share_an_arena(make: Any) -> None:
    def work(comm: Communicator) -> None:
        arena, trainings = parts(comm, make)
        for training in trainings:
            training.step()
        arena.grad.flat[...] = 1.0
        with pytest.raises(ValueError, match=r"got 'g' in both: .* as a list .* one Arena for"):
            trainings[0].step()
        assert arena.flat.tolist() == [0.0, 0.0]

    run_threads(2, work)


def test_one_training_may_follow_another() -> None:
    arena, (first, second) = parts(solo(), lambda o: DiLoCo(o, 1, outer_lr=1.0, outer_momentum=0))
    for training in (first, first, second, second):
        arena.grad.flat[...] = 1.0
        training.step()
    assert arena.flat.tolist() == [-2.0, -2.0]


@pytest.mark.parametrize("make", [lambda o: LocalSGD(o, 2), lambda o: SCAFFOLD(o, 2)])
def test_plain_means_share_an_arena(make: Any) -> None:
    """Rank r has gradients of r + 1, added up twice: means of 1.5 a step, after every second."""

    def work(comm: Communicator) -> list[float]:
        arena, trainings = parts(comm, make)
        for _ in range(4):
            arena.grad.flat[...] += 2 * (comm.rank + 1)
            for training in trainings:
                training.step(micro_batches=2)
        return arena.flat.tolist()

    assert run_threads(2, work) == [[-6.0, -6.0]] * 2


def test_an_averager_that_counts_the_steps_of_two_models_is_refused() -> None:
    """It would average the second alone, after each of whose steps it counts an even number."""
    averager = ModelAverager(every(2), solo())
    arenas = [Arena({name: np.zeros(1)}, solo()) for name in "gd"]
    first, second = [PostLocalSGDOptimizer(optim.SGD(arena, lr=1.0), averager) for arena in arenas]
    first.step()
    second.step()
    with pytest.raises(ValueError, match="must have its own averager"):
        first.step()


def test_scaffold_does_not_correct_what_others_train() -> None:
    """b goes to its rank's target of r at a rate of 0.5 and is averaged after every second step.

    From b its distance to r shrinks to a quarter: b/4 + 3r/4; means of 3/8 (1 + 1/4 + …) = 1/2.
    """

    def work(comm: Communicator) -> float:
        arena = Arena({"w": np.zeros(1), "b": np.zeros(1)}, comm)
        rest = optim.SGD(arena.subset("b"), lr=0.5)
        training = SCAFFOLD(optim.SGD(arena.subset("w"), lr=0.01), 2)
        for _ in range(100):
            arena.grad.flat[...] += arena.flat - comm.rank
            rest.step()
            training.step()
        return float(arena["b"][0])

    np.testing.assert_allclose(run_threads(2, work), 0.5, rtol=1e-12)


def test_parameters_of_a_training_that_is_gone_are_freed() -> None:
    """So that a search over hyperparameters in one process does not run out of memory."""
    arena = Arena({"x": np.zeros(1)}, solo())
    LocalSGD(optim.SGD(arena, lr=1.0), 1).step()
    found = ref(arena)
    del arena
    gc.collect()
    assert found() is None
