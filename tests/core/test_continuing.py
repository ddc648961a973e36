"""Training continues with more, fewer or other parameters, and each keeps its own state."""

from __future__ import annotations

from collections.abc import Callable

import numpy as np
import pytest

from localsgd import (
    Arena,
    Communicator,
    ElasticAverager,
    ModelAverager,
    StreamingAverager,
    codecs,
    every,
    run_threads,
    solo,
)
from support.averager_kinds import FIRST_AND_LATER, KINDS, nesterov, train

pytestmark = pytest.mark.main

EXACT: dict[str, Callable[[Communicator], ModelAverager]] = {
    "diloco": lambda comm: ModelAverager(every(2), comm, outer=nesterov()),
    "elastic": lambda comm: ElasticAverager(every(2), comm),
    "streaming": lambda comm: StreamingAverager(2, 1, comm, outer=nesterov()),
}


def arena(comm: Communicator, name: str) -> Arena:
    return Arena({name: np.linspace(-1, 1, 7)}, comm, grad=False)


def move(params: Arena, steps: range) -> None:
    """A step of one arena, which depends on worker, step and place."""
    rank, values = params.comm.rank, params.flat
    for step in steps:
        values -= 0.1 * (rank + 1) * (values - np.cos(np.arange(values.size) + rank + step))


def alone(
    comm: Communicator, make: Callable[[Communicator], ModelAverager], name: str, steps: range
) -> list[bytes]:
    """What one arena is after every step, trained by itself."""
    params, averager, found = arena(comm, name), make(comm), []
    averager.begin(params)
    for step in steps:
        move(params, range(step, step + 1))
        averager.average_parameters(params)
        found.append(params.flat.tobytes())
    return found


@pytest.mark.parametrize("name", EXACT)
def test_each_parameter_is_as_if_it_was_trained_by_itself(name: str) -> None:
    """One from step 0, one from step 6; the first is left behind after step 12."""

    def work(comm: Communicator) -> None:
        make = EXACT[name]
        body, head, averager = arena(comm, "body"), arena(comm, "head"), make(comm)
        found: dict[str, list[bytes]] = {"body": [], "head": []}
        trained = [body]
        for step in range(20):
            if step == 6:
                trained = [head, body]
            if step == 12:
                trained = [head]
            averager.continue_with(trained)
            for each in trained:
                move(each, range(step, step + 1))
            averager.average_parameters(trained)
            for each in trained:
                found[each.names[0]].append(each.flat.tobytes())
        assert found["body"] == alone(comm, make, "body", range(12))
        assert found["head"] == alone(comm, make, "head", range(6, 20))

    run_threads(3, work, hosts="2+1")


@pytest.mark.parametrize("name", FIRST_AND_LATER)
def test_every_averager_continues_in_mid_period_and_workers_become_equal(name: str) -> None:
    kind = KINDS[name]

    def work(comm: Communicator) -> None:
        first = Arena({"a": np.ones((3, 4)), "b": np.zeros(5)}, comm, grad=False)
        second = Arena({"c": np.ones(9, np.float32)}, comm, grad=False)
        averager = kind.make(comm)
        for step, params in enumerate([[first]] * 5 + [[second, first]] * 6 + [[first]] * 5):
            averager.continue_with(params)
            train(kind, averager, params, range(step + 1, step + 2))
            if step == 11:
                # It is left behind in mid-period.
                assert all(np.array_equal(each, second.flat) for each in comm.gather(second.flat))
        averager.flush([first])
        assert np.isfinite(first.flat).all()
        assert all(np.array_equal(each, first.flat) for each in comm.gather(first.flat))

    run_threads(2, work, hosts="1+1")


def test_a_copy_of_a_model_continues_as_the_model_itself() -> None:
    """Also what a codec has not sent of each fragment, and the random numbers of its rounds."""

    def work(comm: Communicator) -> None:
        def found(copied: bool) -> list[bytes]:
            noisy = codecs.Int8(8, stochastic=True)
            averager = StreamingAverager(4, 2, comm, outer=nesterov(), compress=noisy)
            params, values = [arena(comm, "a"), arena(comm, "b")], []
            averager.begin(params)
            for step in range(16):
                if copied and step == 9:
                    old, params = params, [arena(comm, "a"), arena(comm, "b")]
                    for each, before in zip(params, old, strict=True):
                        each.flat[...] = before.flat
                    averager.continue_with(params)
                for each in params:
                    move(each, range(step, step + 1))
                averager.average_parameters(params)
                values += [each.flat.tobytes() for each in params]
            return values

        assert found(copied=True) == found(copied=False)

    run_threads(2, work, hosts="1+1")


@pytest.mark.parametrize("name", EXACT)
def test_a_state_is_refused_for_the_same_parameters_in_another_order(name: str) -> None:
    comm = solo()
    a, b = arena(comm, "a"), arena(comm, "b")
    saving, begun, fresh = (EXACT[name](comm) for _ in range(3))
    saving.begin([a, b])
    begun.begin([b, a])
    with pytest.raises(ValueError, match="order with which the state was saved, got b, not a"):
        begun.load_state_dict(saving.state_dict())
    fresh.load_state_dict(saving.state_dict())
    with pytest.raises(ValueError, match="order with which the state was saved"):
        fresh.begin([b, a])
