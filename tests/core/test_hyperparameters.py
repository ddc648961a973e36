"""What is set in training, as an outer learning rate, is kept in a checkpoint."""

from __future__ import annotations

import copy
import json
from collections.abc import Callable
from typing import Any

import numpy as np
import pytest

from localsgd import (
    Arena,
    Communicator,
    DiLoCo,
    DirectionalAverager,
    ElasticAverager,
    ModelAverager,
    SparseAverager,
    StreamingAverager,
    codecs,
    every,
    gossip,
    optim,
    outer,
    run_threads,
    solo,
)

pytestmark = pytest.mark.main


def of_rule(averager):
    return vars(averager.rule)


# Makes an averager with a number, and gives where that is, under which name.
MADE: dict[str, tuple[Callable[[Any], ModelAverager], Callable[[Any], dict[str, Any]], str]] = {
    "outer": (
        lambda n: ModelAverager(every(2), solo(), outer=outer.SGD(n, momentum=0.9)),
        lambda averager: vars(averager.outer),
        "lr",
    ),
    "outer, of optim": (
        lambda n: ModelAverager(every(2), solo(), outer=outer.using(optim.Adam, lr=n)),
        lambda averager: averager.outer.hyperparameters,
        "lr",
    ),
    "streaming": (
        lambda n: StreamingAverager(2, 1, solo(), outer=outer.Yogi(n)),
        lambda averager: vars(averager.outer),
        "lr",
    ),
    "mixing": (
        lambda n: StreamingAverager(2, 1, solo(), mixing=n),
        lambda averager: vars(averager.rule),
        "mixing",
    ),
    "sparse": (lambda n: SparseAverager(every(2), codecs.TopK(1, 2), solo(), lr=n), vars, "lr"),
    "elastic": (lambda n: ElasticAverager(every(2), solo(), alpha=n), of_rule, "alpha"),
    "noloco": (lambda n: gossip.NoLoCoAverager(every(2), solo(), pull=n), of_rule, "pull"),
}


@pytest.mark.parametrize("name", MADE)
def test_a_number_set_in_training_is_loaded_unless_the_program_gives_another(name: str) -> None:
    make, numbers_of, key = MADE[name]
    averager = make(0.5)
    numbers_of(averager)[key] = 0.25
    saved = json.loads(json.dumps(averager.state_dict()))
    for given, expected in ((0.5, 0.25), (0.75, 0.75)):
        resumed = make(given)
        resumed.load_state_dict(saved)
        assert numbers_of(resumed)[key] == expected
    # Saved by a version that did not keep it.
    del saved["hyperparameters"]
    averager.load_state_dict(saved)
    assert numbers_of(averager)[key] == 0.25


@pytest.mark.parametrize("name", ["outer", "outer, of optim"])
def test_a_copied_averager_saves_its_own_numbers(name: str) -> None:
    make, numbers_of, _ = MADE[name]
    averager = make(0.5)
    copied = copy.deepcopy(averager)
    numbers_of(copied)["lr"] = 0.25
    resumed, other = make(0.5), make(0.5)
    resumed.load_state_dict(copied.state_dict())
    other.load_state_dict(averager.state_dict())
    assert (numbers_of(resumed)["lr"], numbers_of(other)["lr"]) == (0.25, 0.5)


def test_a_worker_that_joins_is_as_the_others_whatever_was_set_since() -> None:
    make, numbers_of, _ = MADE["outer"]
    averager, joining = make(0.5), make(0.5)
    numbers_of(averager)["lr"] = 0.25
    assert joining.rule.description() == averager.rule.description()
    joining.rule.state.take_over(averager.rule.state.for_new())
    assert numbers_of(joining)["lr"] == numbers_of(averager)["lr"] == 0.25


def test_training_goes_on_with_the_outer_learning_rate_as_it_was_set() -> None:
    """From 0 by 1 a step, rounds of 2: 0.5 of the way, and with a rate of 0.25 a quarter."""

    def work(comm: Communicator) -> list[float]:
        def train(training: DiLoCo, arena: Arena) -> float:
            for _ in range(2):
                arena.grad["x"] -= 1.0
                training.step()
            return float(arena["x"][0])

        def made(start: float) -> tuple[DiLoCo, Arena]:
            arena = Arena({"x": np.full(1, start)}, comm)
            inner = optim.SGD(arena, lr=1.0)
            return DiLoCo(inner, 2, outer_lr=0.5, outer_momentum=0.0), arena

        training, arena = made(0.0)
        first = train(training, arena)
        training.averager.outer.lr = 0.25
        state, values = training.state_dict(), float(arena["x"][0])
        resumed, place = made(values)
        resumed.load_state_dict(state)
        return [first, train(resumed, place)]

    assert run_threads(2, work) == [[1.0, 1.5]] * 2


@pytest.mark.parametrize(
    "make",
    [
        lambda rule: ModelAverager(every(1), solo(), outer=rule),
        lambda rule: DirectionalAverager(every(1), solo(), outer=rule),
    ],
)
def test_an_outer_momentum_can_be_set_to_0_and_back(
    make: Callable[[outer.OuterOptimizer], ModelAverager],
) -> None:
    """Steps of 1, with momentum 0.5, then 0; after a restart 0.5 again, from the buffer 1."""

    def step(averager: ModelAverager) -> float:
        arena["x"] += 1.0
        averager.average_parameters(arena)
        return float(arena["x"][0])

    arena = Arena({"x": np.zeros(1)}, solo())
    averager = make(outer.SGD(momentum=0.5))
    averager.begin(arena)
    assert step(averager) == 1.0
    averager.outer.momentum = 0.0
    assert step(averager) == 2.0
    resumed = make(outer.SGD(momentum=0.5))
    resumed.load_state_dict(averager.state_dict())
    resumed.begin(arena)
    assert step(resumed) == 3.0
    resumed.outer.momentum = 0.5
    assert step(resumed) == 4.5

    without = make(outer.SGD())
    without.begin(arena)
    without.outer.momentum = 0.5
    with pytest.raises(ValueError, match="now needs momentum_buffer: create it with"):
        step(without)
