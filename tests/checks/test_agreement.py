"""Who must agree: what may be given as the group, wherever one is."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import numpy as np
import pytest

from localsgd import (
    Arena,
    Buffers,
    Communicator,
    GradientStage,
    HierarchicalModelAverager,
    LocalSGD,
    MismatchError,
    ModelAverager,
    PeriodicModelAverager,
    RandomStreams,
    ShardSampler,
    average_parameters,
    every,
    optim,
    solo,
)
from localsgd.checks import agreed, agreed_at_once
from support.optimizers import model
from support.workers import assert_named_by_all, outcomes


class Intracomm:
    """As mpi4py's: has ranks, and none of our verbs."""

    rank, size = 0, 1


@pytest.mark.parametrize(
    "make",
    [
        lambda comm: Arena({"x": np.zeros(1)}, comm),
        lambda comm: Buffers({"mean": np.zeros(1)}, comm=comm),
        lambda comm: GradientStage("none", comm),
        lambda comm: ModelAverager(every(2), comm),
        lambda comm: PeriodicModelAverager(2, 0, comm),
        lambda comm: HierarchicalModelAverager({2: "world"}, 0, comm),
        lambda comm: LocalSGD(optim.SGD(model(), lr=0.1), 2, comm=comm),
        lambda comm: ShardSampler(9, 1, seed=0, comm=comm),
        lambda comm: RandomStreams(0, comm),
        lambda comm: average_parameters(model(), comm),
    ],
)
def test_a_group_of_another_kind_is_refused_by_name(make: Callable[[Any], Any]) -> None:
    make(solo())
    for comm in (Intracomm(), "world"):
        with pytest.raises(TypeError, match=r"comm must be a communicator of localsgd, .* got"):
            make(comm)


def test_an_error_that_made_a_rank_leave_the_group_is_raised_itself() -> None:
    def work(comm: Communicator) -> None:
        error = KeyError("no such batch")

        def prepare() -> None:
            raise error

        comm.fail(error)  # type: ignore[attr-defined]
        agreed(comm, "values", prepare, lambda _: [])

    for outcome in outcomes(2, work):
        assert isinstance(outcome, KeyError)


def test_what_is_agreed_at_once_names_the_first_difference_or_the_invalid_rank() -> None:
    def work(case: str) -> Callable[[Communicator], int]:
        def of_rank(comm: Communicator) -> int:
            def checked() -> str:
                if case == "invalid" and comm.rank == 1:
                    raise ValueError("lr must be positive, got -1")
                return str(comm.rank if case == "differs" else 0)

            before = comm.traffic.calls
            with agreed_at_once(comm):
                agreed(comm, "schedules", lambda: "every(8)", lambda made: [made])
                agreed(comm, "rates", checked, lambda made: [f"rate {made}"])
                agreed(comm, "guards", lambda: comm.rank, lambda _: [])
            return comm.traffic.calls - before

        return of_rank

    assert outcomes(2, work("equal")) == [1, 1]
    for outcome in outcomes(2, work("differs")):
        assert isinstance(outcome, MismatchError)
        assert str(outcome) == (
            "rates must be equal on every rank, got rate 0 on rank 0; rate 1 on rank 1"
        )
    assert_named_by_all(
        outcomes(3, work("invalid")), ValueError, "lr must be positive, got -1", "rates"
    )
