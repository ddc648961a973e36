"""Workers of ``AutoSGD`` that differ where the program must have kept them equal."""

from __future__ import annotations

from typing import Any

import numpy as np
import pytest

from localsgd import Arena, AutoSGD, Communicator, MismatchError, optim, run_threads

pytestmark = pytest.mark.main


def train(comm: Communicator, changed_at: int, factor: float, steps: int, settings: Any) -> None:
    params = Arena({"w": np.ones(1_000, np.float32), "head": np.ones(3, np.float32)}, comm)
    training = AutoSGD(optim.SGD(params, lr=0.001), settings=settings)
    for step in range(steps):
        if step == changed_at and comm.rank == 1:
            params["head"] *= factor
        params.grad["w"] += comm.rank
        training.step()


@pytest.mark.parametrize(
    ("changed_at", "steps", "settings", "when"),
    [
        (0, 70, {}, "at the start"),
        (0, 1, {0: {"period": 4}}, "at the start"),
        (1, 8, {}, "after step 8"),
        (100, 512, {}, "after step 512"),
    ],
)
def test_parameters_that_differ_are_refused_on_every_rank(
    changed_at: int, steps: int, settings: Any, when: str
) -> None:
    def work(comm: Communicator) -> None:
        with pytest.raises(MismatchError, match=f"equal parameters, but 'head' differs {when}"):
            train(comm, changed_at, 1.01, steps, settings)

    run_threads(2, work, hosts="1+1")


@pytest.mark.parametrize(("factor", "settings"), [(1.0001, {}), (1.0, {0: {"period": 5}})])
def test_rounding_and_local_steps_are_accepted(
    factor: float, settings: Any, caplog: pytest.LogCaptureFixture
) -> None:
    run_threads(2, train, 0, factor, 70, settings, hosts="1+1")
    assert not caplog.messages


@pytest.mark.parametrize("settings", [None, {}, {0: {"period": 50, "bits": 8}}])
def test_optimizers_at_different_steps_are_refused_in_the_first_step(settings: Any) -> None:
    def work(comm: Communicator) -> None:
        def made() -> AutoSGD:
            return AutoSGD(optim.SGD(Arena({"w": np.ones(8)}, comm), lr=0.1), settings=settings)

        first, second = made(), made()
        for _ in range(3):
            first.step()
        state = first.state_dict()
        if comm.rank == 0:
            second.averager.load_state_dict(state["averager"])
        with pytest.raises(MismatchError, match="got step 3 on rank 0; step 0 on rank 1: if the"):
            second.step()

    run_threads(2, work, hosts="1+1")
