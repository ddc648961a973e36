"""Rank 0 saves and all load it, as most PyTorch programs do: right, or an error on every rank."""

from __future__ import annotations

from typing import Any

import numpy as np
import pytest

from localsgd import (
    SCAFFOLD,
    Arena,
    Communicator,
    DiLoCo,
    PostLocalSGDOptimizer,
    optim,
    run_threads,
)
from support.averager_kinds import KINDS
from support.workers import gradient, outcomes

pytestmark = pytest.mark.main

ADVICE = "Let every rank save its state_dict() in a separate file, or use Checkpoints"


def made(comm: Communicator, name: str) -> tuple[PostLocalSGDOptimizer, Arena]:
    arena = Arena({"w": np.ones((3, 4)), "b": np.zeros(5)}, comm)
    if name == "scaffold":
        return SCAFFOLD(optim.SGD(arena, lr=0.1), 2), arena
    inner = optim.SGD(arena, lr=0.1, momentum=0.5)
    return PostLocalSGDOptimizer(inner, KINDS[name].make(comm)), arena


def train(training: PostLocalSGDOptimizer, arena: Arena, steps: int) -> None:
    for step in range(steps):
        arena.grad.flat[...] = gradient(arena.comm.rank, step, arena.flat)
        training.step()


def saved_by_rank_0(name: str, hosts: str = "1+1") -> tuple[Any, np.ndarray]:
    def work(comm: Communicator) -> tuple[Any, np.ndarray]:
        training, arena = made(comm, name)
        train(training, arena, 3)
        return training.state_dict(), arena.flat.copy()

    return run_threads(2, work, hosts=hosts)[0]


def rest(comm: Communicator, name: str, state: Any, values: np.ndarray) -> np.ndarray:
    """The parameters after rounds in which nobody has trained."""
    training, arena = made(comm, name)
    arena.flat[...] = values
    training.load_state_dict(state)
    training.param_groups[0]["lr"] = 0.0
    for _ in range(6):
        training.step()
    return arena.flat.copy()


@pytest.mark.parametrize("name", ["diloco", "streaming", "elastic", "top-k", "choco", "scaffold"])
def test_who_has_a_part_of_what_all_have_is_told_on_every_rank_what_to_call(name: str) -> None:
    state, values = saved_by_rank_0(name)
    for outcome in outcomes(2, lambda comm: rest(comm, name, state, values), hosts="1+1"):
        assert isinstance(outcome, ValueError)
        assert ADVICE in str(outcome)
        assert "got that of rank 0 of 2 (hosts 1+1) on rank 1 of 2" in str(outcome)


@pytest.mark.parametrize(
    "name", ["every", "sparse", "low rank", "overlapped", "push-sum", "noloco"]
)
def test_others_go_on_as_rank_0_would_alone(name: str) -> None:
    state, values = saved_by_rank_0(name)
    (alone,) = run_threads(1, rest, name, state, values)
    for found in run_threads(2, rest, name, state, values, hosts="1+1"):
        np.testing.assert_array_equal(found, alone)


def test_without_the_averagers_part_outer_steps_begin_anew_from_the_model() -> None:
    """As the error says: then the model stays where it is."""
    state, values = saved_by_rank_0("diloco")
    del state["averager"]
    for found in run_threads(2, rest, "diloco", state, values, hosts="1+1"):
        np.testing.assert_array_equal(found, values)


def test_shards_of_other_hosts_are_refused_unless_they_are_the_same() -> None:
    """Of 4 ranks on hosts 0,2/1,3 rank 1 has the third quarter, and on 2+2 the second."""

    def save(comm: Communicator) -> Any:
        training = DiLoCo(optim.SGD(Arena({"w": np.ones(8)}, comm), lr=0.1), 2)
        training.step()
        return training.state_dict()

    def load(comm: Communicator, states: list[Any]) -> int:
        training = DiLoCo(optim.SGD(Arena({"w": np.ones(8)}, comm), lr=0.1), 2)
        training.load_state_dict(states[comm.rank])
        return training.averager.step

    crossed, in_order = (run_threads(4, save, hosts=hosts) for hosts in ("0,2/1,3", "2+2"))
    assert run_threads(4, load, in_order, hosts="4") == [1] * 4
    for outcome in outcomes(4, lambda comm: load(comm, crossed), hosts="2+2"):
        assert ADVICE in str(outcome) and "(hosts 0,2/1,3)" in str(outcome)


def test_the_advice_for_a_bare_averager_gives_what_that_for_a_wrapper_does() -> None:
    state, values = saved_by_rank_0("diloco")

    def work(comm: Communicator, is_bare: bool) -> list[float]:
        training, arena = made(comm, "diloco")
        arena.flat[...] = values
        if is_bare:
            if comm.rank == 1:
                with pytest.raises(ValueError, match=r"set averager\.step = 3 on all ranks"):
                    training.averager.load_state_dict(state["averager"])
            training.optim.load_state_dict(state)
            training.averager.step = 3
        else:
            training.load_state_dict({key: state[key] for key in state.keys() - {"averager"}})
        train(training, arena, 6)
        return [training.steps, *arena.flat]

    assert run_threads(2, work, True, hosts="1+1") == run_threads(2, work, False, hosts="1+1")
    (_, error) = outcomes(2, lambda comm: made(comm, "diloco")[0].load_state_dict(state))
    assert "load it without its 'averager'" in str(error)
