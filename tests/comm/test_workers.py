"""Workers of several ranks: who they are, and that each of them decides as one."""

from __future__ import annotations

from typing import Any

import numpy as np
import pytest

from localsgd import Communicator, MismatchError, RankFailure, Workers
from support.workers import outcomes

pytestmark = pytest.mark.main


def test_buffers_go_among_ranks_with_the_same_part_and_json_is_one_value_a_worker() -> None:
    def body(comm: Communicator) -> list[Any]:
        workers = Workers.of(2, comm)
        buffer = np.full(1 + workers.part, float(comm.rank))
        workers.allreduce(buffer, "mean")
        return [
            *(workers.rank, workers.size, workers.part, workers.inside.rank, workers.inside.size),
            *(str(workers.topology), buffer.tolist(), workers.collect(workers.rank)),
            workers.weight_of(comm.rank),
        ]

    assert outcomes(4, body, hosts="2+2") == [
        [0, 2, 0, 0, 2, "1+1", [1.0], [0, 1], 1],
        [0, 2, 1, 1, 2, "1+1", [2.0, 2.0], [0, 1], 1],
        [1, 2, 0, 0, 2, "1+1", [1.0], [0, 1], 5],
        [1, 2, 1, 1, 2, "1+1", [2.0, 2.0], [0, 1], 5],
    ]


def test_workers_may_be_split_by_numpys_numbers() -> None:
    def body(comm: Communicator) -> list[int]:
        workers = Workers.of(1, comm)
        part = workers.split(np.int64(workers.rank // 2))
        return [part.rank, part.size]

    assert outcomes(3, body) == [[0, 2], [1, 2], [0, 1]]


def test_samples_that_all_ranks_of_a_worker_see_count_once() -> None:
    def body(comm: Communicator) -> float | None:
        return Workers.of(2, comm, samples="same").weight_of(10 * (comm.rank // 2))

    assert outcomes(4, body) == [0, 0, 10, 10]


def test_an_error_on_one_rank_is_one_on_all_ranks() -> None:
    def body(comm: Communicator) -> None:
        workers = Workers.of(2, comm)
        # Only the ranks with part 1 can see that these differ.
        workers.allreduce(np.zeros(2 if comm.rank == 3 else 1), "mean")

    found = outcomes(4, body)
    assert {type(error) for error in found} == {MismatchError}
    assert len({str(error) for error in found}) == 1
    assert "rank 1 of worker 0" in str(found[0])
    assert "rank 3 of worker 1" in str(found[0])


def test_an_invalid_argument_is_an_error_on_all_ranks_which_then_continue() -> None:
    def body(comm: Communicator) -> tuple[str, float]:
        workers, buffer = Workers.of(2, comm), np.full(1, float(comm.rank))
        with pytest.raises(ValueError, match="op must be one of") as found:
            workers.allreduce(buffer, "sum" if comm.rank < 3 else "total")  # type: ignore[arg-type]
        workers.allreduce(buffer, "mean")
        return f"{type(found.value).__name__}: {found.value}", float(buffer[0])

    own = "ValueError: op must be one of mean, sum, max, min, got 'total'"
    others = f"MismatchError: rank 3 of worker 1 made an invalid call: {own}"
    # Part 0 was summed before its ranks could know of the error.
    assert outcomes(4, body) == [(others, 2.0), (others, 2.0), (others, 2.0), (own, 2.0)]


def test_workers_that_share_hosts_unevenly_own_the_same_shards_in_every_part() -> None:
    def body(comm: Communicator) -> tuple[slice, slice]:
        workers = Workers.of(2, comm)
        return workers.shard(12), workers.topology.shard(12, workers.rank)

    shards = [slice(0, 4), slice(4, 8), slice(8, 12)]
    assert outcomes(6, body, hosts="3+3") == [(shards[rank // 2],) * 2 for rank in range(6)]


@pytest.mark.parametrize(
    ("places", "message"),
    [
        ([(0, 0), (0, 1), (1, 0)], r"equally many ranks, got worker 0 on ranks 0, 1 and worker 1"),
        ([(0, 0), (0, 0), (1, 0), (1, 1)], "different parts, got part 0 of worker 0 on ranks 0, 1"),
        ([(0, 0), (0, 1), (1, 0), (1, 2)], r"the same parts, got \[0, 1\] in worker 0 and \[0, 2"),
        ([(0, 0), (0, 1)], "the 2 ranks must be several workers, got one"),
        ([(1, 0), (1, 1), (0, 0), (0, 1)], "numbered in the order of their ranks"),
        ([(0, 0), (0, 1), ("a", 0), (1, 1)], "worker must be a number from 0, got 'a' on rank 2"),
    ],
)
def test_workers_that_do_not_fit_together_are_an_error_on_every_rank(
    places: list[tuple[Any, int]], message: str
) -> None:
    def body(comm: Communicator) -> None:
        worker, part = places[comm.rank]
        Workers(comm, worker=worker, part=part)

    for error in outcomes(len(places), body):
        with pytest.raises(ValueError, match=message):
            raise error


def test_no_workers_can_join() -> None:
    def body(comm: Communicator) -> None:
        Workers.of(2, comm).summon(1)

    for error in outcomes(4, body):
        with pytest.raises(RankFailure, match="several ranks cannot join a running job"):
            raise error


def test_ranks_that_cannot_be_divided_are_refused() -> None:
    for error in outcomes(3, lambda comm: Workers.of(2, comm)):
        with pytest.raises(ValueError, match="must be a multiple .* got 3 ranks and 2 per worker"):
            raise error
    for error in outcomes(4, lambda comm: Workers.of(2, Workers.of(2, comm))):
        with pytest.raises(TypeError, match="ranks must be a communicator of ranks, as world"):
            raise error
