"""Random numbers of a worker: its own, repeatable, and saved."""

from __future__ import annotations

import copy
import gc
import json
import os
from multiprocessing import get_context
from multiprocessing.connection import Connection
from typing import Any

import numpy as np
import pytest

from localsgd import Communicator, MismatchError, RandomStreams, ShardSampler, run_threads, solo
from support.workers import outcomes


def draws(comm: Communicator, seed: Any = 5) -> tuple[list[float], list[float]]:
    random = RandomStreams(seed, comm)
    return random.shared.random(4).tolist(), random.own.random(4).tolist()


def test_shared_numbers_are_equal_and_own_numbers_differ() -> None:
    drawn = run_threads(4, draws)
    assert len({tuple(shared) for shared, _ in drawn}) == 1
    assert len({tuple(numbers) for pair in drawn for numbers in pair}) == 5


def test_a_ranks_numbers_do_not_depend_on_how_many_ranks_there_are() -> None:
    assert run_threads(2, draws) == run_threads(3, draws)[:2]


def test_seeds_give_numbers_of_their_own() -> None:
    assert len({draws(solo(), seed)[1][0] for seed in (5, 6, (5, 0), (5, 1))}) == 4


def test_streams_and_the_order_of_samples_share_no_numbers() -> None:
    orders = [np.random.default_rng(np.random.SeedSequence(5)).permutation(30).tolist()]
    random = RandomStreams(5, solo())
    orders += [random.shared.permutation(30).tolist(), random.own.permutation(30).tolist()]
    sampler = ShardSampler(30, 30, seed=5, comm=solo())
    orders += [next(iter(sampler)).tolist()]
    assert len({tuple(order) for order in orders}) == 4


def test_resume_equals_never_stopped() -> None:
    def work(comm: Communicator) -> None:
        random = RandomStreams(5, comm)
        random.own.normal(size=3 + comm.rank)
        random.own.integers(10, dtype=np.uint32)
        random.shared.random(7)
        saved = json.dumps(random.state_dict())
        expected = [random.own.random(5).tolist(), random.shared.random(5).tolist()]
        resumed = RandomStreams(0, comm)
        own, shared = resumed.own, resumed.shared
        resumed.load_state_dict(json.loads(saved))
        assert [own.random(5).tolist(), shared.random(5).tolist()] == expected

    run_threads(3, work)


def test_spawned_generators_draw_other_numbers_after_a_resume_and_in_workers_that_join() -> None:
    streams, joined = RandomStreams(5, solo()), RandomStreams(5, solo())
    first = streams.own.spawn(2)
    state = streams.state_dict()
    resumed = RandomStreams(5, solo())
    resumed.load_state_dict(json.loads(json.dumps(state)))
    joined.take_over(state)
    (later,) = streams.own.spawn(1)
    drawn = [g.integers(2**63) for g in (*first, later, *joined.own.spawn(1), streams.own)]
    assert len({*drawn}) == 5
    assert resumed.own.spawn(1)[0].integers(2**63) == drawn[2]
    assert copy.deepcopy(resumed.own).integers(2**63) == drawn[4]


def test_a_rank_that_was_not_saved_joins_the_shared_stream() -> None:
    def save(comm: Communicator) -> dict[str, Any]:
        random = RandomStreams(5, comm)
        random.shared.random(7)
        random.own.random(7)
        return random.state_dict()

    saved = run_threads(2, save)

    def load(comm: Communicator) -> tuple[float, float]:
        random = RandomStreams(5, comm)
        state = saved[comm.rank] if comm.rank < 2 else {"shared": saved[0]["shared"]}
        random.load_state_dict(state)
        return random.shared.random(), random.own.random()

    drawn = run_threads(3, load)
    assert len({shared for shared, _ in drawn}) == 1
    fresh = run_threads(3, lambda comm: RandomStreams(5, comm).own.random())
    assert [own == first for (_, own), first in zip(drawn, fresh, strict=True)] == [
        False,
        False,
        True,
    ]


def send_number(numbers: np.random.Generator, writing: Connection) -> None:
    writing.send(int(numbers.integers(2**63)))


@pytest.mark.long
@pytest.mark.parametrize("method", ["spawn", "forkserver"])
def test_started_processes_draw_numbers_of_their_own(method: str) -> None:
    """They get copies, as the workers of torch's DataLoader do where it does not fork."""
    own, context = RandomStreams(5, solo()).own, get_context(method)
    reading, writing = context.Pipe(duplex=False)
    started = [context.Process(target=send_number, args=(own, writing)) for _ in range(2)]
    for process in started:
        process.start()
    drawn = {reading.recv() for _ in started}
    for process in started:
        process.join()
    assert len({*drawn, int(own.integers(2**63))}) == 3


@pytest.mark.long
def test_forked_processes_draw_numbers_of_their_own() -> None:
    """Two after the other, whichever generator they use, and again in a job that resumes."""
    drawn: list[int] = []

    def draw_in_children(numbers: np.random.Generator) -> None:
        for _ in range(2):
            reading, writing = os.pipe()
            child = os.fork()
            if child == 0:
                os.write(writing, numbers.bytes(8))
                os._exit(0)
            os.waitpid(child, 0)
            drawn.append(int.from_bytes(os.read(reading, 8), "little"))
            os.close(reading)
            os.close(writing)

    random = RandomStreams(5, solo())
    only_own = RandomStreams(6, solo()).own
    gc.collect()
    for numbers in (random.own, random.own, random.shared, only_own):
        draw_in_children(numbers)
    resumed = RandomStreams(5, solo())
    resumed.load_state_dict(json.loads(json.dumps(random.state_dict())))
    draw_in_children(resumed.own)
    drawn += [
        int.from_bytes(random.own.bytes(8), "little"),
        int.from_bytes(random.shared.bytes(8), "little"),
    ]
    assert len(set(drawn)) == len(drawn) == 12
    fresh = RandomStreams(5, solo())
    assert int.from_bytes(fresh.own.bytes(8), "little") == drawn[-2]


@pytest.mark.parametrize(
    ("change", "message"),
    [
        ({"rank": 1}, "rank must be 0 as here, got 1"),
        ({"own": 3}, "own must be the state of a PCG64 generator"),
        ({"own": {"bit_generator": "MT19937"}}, "own must be the state of a PCG64 generator"),
        ({"shared": {}}, "shared must be the state of a PCG64 generator"),
    ],
)
def test_a_state_that_does_not_fit_is_refused_and_changes_nothing(
    change: dict[str, Any], message: str
) -> None:
    random = RandomStreams(5, solo())
    before = random.state_dict()
    drawn = RandomStreams(6, solo())
    with pytest.raises(ValueError, match=message):
        random.load_state_dict({**drawn.state_dict(), **change})
    with pytest.raises(ValueError, match="the state dict of random streams must have 'shared'"):
        random.load_state_dict({"rank": 0, "own": before["own"]})
    assert random.state_dict() == before


def test_ranks_must_agree_on_seed_and_on_the_shared_stream() -> None:
    for outcome in outcomes(3, lambda comm: RandomStreams(comm.rank // 2, comm)):
        with pytest.raises(MismatchError, match=r"seed \[0\] on ranks 0, 1; seed \[1\] on rank 2"):
            raise outcome

    def work(comm: Communicator) -> None:
        random = RandomStreams(0, comm)
        random.shared.random(comm.rank // 2)
        random.load_state_dict(random.state_dict())

    for outcome in outcomes(3, work):
        with pytest.raises(MismatchError, match="shared .* on ranks 0, 1; shared .* on rank 2"):
            raise outcome
