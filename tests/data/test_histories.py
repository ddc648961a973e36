"""Random histories of a training: every sample once an epoch, and no random number twice."""

from __future__ import annotations

import json
from collections import Counter
from collections.abc import Iterator
from itertools import islice
from typing import Any

import pytest
from hypothesis import assume, given, settings
from hypothesis import strategies as st

from localsgd import RandomStreams, ShardSampler, Topology
from localsgd.arrays.resizing import SavedStates
from support.workers import Seat


class Trainer:
    """A worker that takes one batch at a time, in one of the loops that people write."""

    def __init__(self, rank: int, size: int, loop: str, **options: Any) -> None:
        self.seat, self.loop = Seat(rank, size), loop
        self.sampler = ShardSampler(comm=self.seat, **options)  # type: ignore[arg-type]
        self.epoch_ended = True
        self.batches = self._batches()

    def sit(self, rank: int, size: int) -> None:
        self.seat.rank, self.seat.size = rank, size
        self.sampler.regroup()

    def leave_loop(self) -> None:
        self.batches.close()
        self.batches = self._batches()

    def _batches(self) -> Iterator[Any]:
        while True:
            if self.loop == "islice":
                yield from islice(self.sampler, len(self.sampler))
            elif self.loop == "break":
                for number, batch in enumerate(self.sampler, 1):
                    yield batch
                    if number == len(self.sampler):
                        break
            else:
                yield from self.sampler


EVENTS = st.one_of(
    st.tuples(st.just("steps"), st.integers(1, 9)),
    st.tuples(st.just("leave the loop"), st.none()),
    st.tuples(st.just("lose"), st.integers(0, 4)),
    st.tuples(st.just("join"), st.integers(1, 2)),
    st.tuples(st.just("resume"), st.integers(1, 5)),
)


@pytest.mark.long
@settings(deadline=None, derandomize=True)
@given(
    samples=st.integers(5, 40),
    batch_size=st.integers(1, 5),
    size=st.integers(1, 5),
    loop=st.sampled_from(["for", "islice", "break"]),
    remainder=st.sampled_from(["keep", "drop"]),
    events=st.lists(EVENTS, max_size=12),
)
def test_every_sample_is_dealt_once_an_epoch_whatever_happens(
    samples: int,
    batch_size: int,
    size: int,
    loop: str,
    remainder: str,
    events: list[tuple[str, int]],
) -> None:
    """Through lost workers, joining ones, left loops, and resumes with other numbers of ranks.

    Only where workers were added and fewer samples than workers are left, some get the same ones.
    """
    options = {"samples": samples, "batch_size": batch_size, "seed": 1, "remainder": remainder}
    least = batch_size if remainder == "drop" else 1
    assume(size * least <= samples)
    workers = [Trainer(rank, size, loop, **options) for rank in range(size)]
    # The group is the largest since the last step, in samples.
    seen, epoch, group = set[int](), 0, size * batch_size

    def step() -> None:
        nonlocal epoch, seen, group
        batches = [next(worker.batches).tolist() for worker in workers]
        assert len({json.dumps(worker.sampler.state_dict()) for worker in workers}) == 1
        if workers[0].sampler.epoch > epoch:
            left_out = samples - len(seen)
            assert left_out < (group if remainder == "drop" else 1), "an epoch ended early"
            seen, epoch = set(), epoch + 1
        assert workers[0].sampler.epoch == epoch
        own = workers[0].sampler
        fewest = own.batch_size if remainder == "drop" else 1
        most = max(-(-own._global_batch // len(workers)), 2)
        assert all(fewest <= len(batch) <= most for batch in batches)
        dealt = Counter(sample for batch in batches for sample in batch)
        assert not seen & set(dealt), "dealt again"
        assert max(dealt.values()) == 1 or samples - len(seen) < len(workers)
        seen |= set(dealt)
        group = own._global_batch

    def has_samples_for(joining: int) -> bool:
        own = workers[0].sampler
        if remainder == "drop":
            return own._global_batch + joining * own.batch_size <= samples
        return len(workers) + joining <= samples

    for event, number in [*events, ("steps", 20)]:
        if event == "steps":
            for _ in range(number):
                step()
        elif event == "leave the loop":
            for worker in workers:
                worker.leave_loop()
        elif event == "lose" and len(workers) > 1:
            del workers[number % len(workers)]
        elif event == "join" and has_samples_for(number):
            state = workers[0].sampler.state_dict()
            for _ in range(number):
                alone = {**options, "batch_size": min(samples, batch_size * len(workers))}
                workers.append(Trainer(0, 1, loop, **alone))
                workers[-1].sampler.take_over(state)
        elif event == "resume" and number * least <= samples:
            state = json.loads(json.dumps(workers[0].sampler.state_dict()))
            workers = [Trainer(rank, number, loop, **options) for rank in range(number)]
            for worker in workers:
                worker.sampler.load_state_dict(state)
        if event in ("lose", "join"):
            for rank, worker in enumerate(workers):
                worker.sit(rank, len(workers))
        group = max(group, workers[0].sampler._global_batch)


@pytest.mark.long
@settings(deadline=None, derandomize=True)
@given(size=st.integers(1, 5), events=st.lists(EVENTS, max_size=12))
def test_no_random_number_is_drawn_twice_whatever_happens(
    size: int, events: list[tuple[str, int]]
) -> None:
    """Through lost workers, joining ones, and resumes with other numbers of ranks."""
    seats = [Seat(rank, size) for rank in range(size)]
    workers = [RandomStreams(5, seat) for seat in seats]  # type: ignore[arg-type]
    drawn = set[int]()

    def draw() -> None:
        (shared,) = {int(worker.shared.integers(2**63)) for worker in workers}
        numbers = {shared, *(int(worker.own.integers(2**63)) for worker in workers)}
        assert len(numbers) == len(workers) + 1 and not numbers & drawn
        drawn.update(numbers)

    for event, number in [*events, ("steps", 1)]:
        if event == "steps":
            draw()
        elif event == "lose" and len(workers) > 1:
            del workers[number % len(workers)], seats[number % len(seats)]
        elif event == "join":
            for _ in range(number):
                seats.append(Seat(0, 1))
                workers.append(RandomStreams(5, seats[-1]))  # type: ignore[arg-type]
        elif event == "resume":
            saved = [json.loads(json.dumps(worker.state_dict())) for worker in workers]
            seats = [Seat(rank, number) for rank in range(number)]
            workers = [RandomStreams(5, seat) for seat in seats]  # type: ignore[arg-type]
            for seat, worker in zip(seats, workers, strict=True):
                before = Topology.parse([len(saved)], len(saved))
                states = SavedStates(seat, before, saved.__getitem__)  # type: ignore[arg-type]
                same = number == len(saved)
                worker.load_state_dict(states.own if same else worker.resized_state(states))
        if event in ("lose", "join"):
            for rank, seat in enumerate(seats):
                seat.rank, seat.size = rank, len(seats)
            state = workers[0].state_dict()
            for worker in workers[len(workers) - number :] if event == "join" else ():
                worker.take_over(state)
            for worker in workers:
                worker.regroup()
