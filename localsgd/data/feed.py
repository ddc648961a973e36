"""Connects a worker's samplers and trainings, if batches differ between workers.

Trainings learn the size of their batch, and samplers how long steps take.
"""

from __future__ import annotations

import threading
import warnings
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

from localsgd.checks import caller_level


class Feed:
    """The batch that a worker's program has received last.

    Samplers and trainings that were made in the same thread share a feed. They may use it in
    others, as torch does for backward passes on devices.

    Attributes:
        samples: the size of that batch; None if all workers have the same batch size.
        number: counts the batches.
        is_open: whether the program is still in the loop that gave it.
        is_trained_on: whether the program has taken a step in that loop, unlike in an evaluation.
        steps: counts the steps of all trainings.
        is_uneven: whether the last of them was one that other workers need not take.
        clock: returns the clock of the sampler that times steps, or None if there is none.
        synchronize: waits until a device has done its work.
    """

    def __init__(self) -> None:
        self.samples: int | None = None
        self.number, self.is_open, self.is_trained_on = 0, False, False
        self.steps, self.is_uneven, self._waited_s = 0, False, 0.0
        self.clock: Callable[[], Callable[[], float] | None] = lambda: None
        self.synchronize: Callable[[], None] = lambda: None

    def give(self, samples: int | None) -> None:
        """Notes that the program has received a batch."""
        self.is_trained_on &= self.is_open
        self.samples, self.number, self.is_open = samples, self.number + 1, True

    def close(self) -> None:
        """Notes that the loop has no more batches."""
        self.is_open = False

    def busy_s(self) -> float:
        """A clock that stands still while this worker waits for others."""
        if (clock := self.clock()) is None:
            return 0.0
        self.synchronize()
        return clock() - self._waited_s

    @contextmanager
    def waiting(self) -> Iterator[None]:
        """A block in which this worker waits for others; blocks may be nested."""
        before_s = self.busy_s()
        yield
        if (clock := self.clock()) is not None:
            self._waited_s = clock() - before_s

    def __reduce__(self) -> tuple[Any, ...]:
        return own_feed, ()


class _OfThread(threading.local):
    def __init__(self) -> None:
        self.feed = Feed()


_OF_THREAD = _OfThread()


def own_feed() -> Feed:
    """The feed of the calling thread."""
    return _OF_THREAD.feed


class FeedReader:
    """One training's view of the feed."""

    def __init__(self) -> None:
        self.feed = own_feed()
        # The last batch before this training was made, and that of its last step.
        self._first = self._last = self.feed.number

    @property
    def samples(self) -> int | None:
        """The size of the current step's batch, or None if it is not from the feed."""
        feed = self.feed
        # A loop that accumulates gradients may take its last step after its end.
        is_pending = feed.is_trained_on and feed.number != self._last
        return feed.samples if feed.number != self._first and (feed.is_open or is_pending) else None

    def count_step(self, *, is_weighted: bool, is_uneven: bool) -> None:
        """Notes a step, and warns if it may lack its weight."""
        feed = self.feed
        if feed.samples is not None and not (feed.is_open or feed.is_trained_on or is_weighted):
            feed.samples = None
            warnings.warn(
                "a ShardSampler with unequal batches was read to its end before this step, so "
                "workers have equal weights: if you train on its batches, call "
                "record_samples(len(batch)) in each step",
                stacklevel=caller_level(),
            )
        feed.is_trained_on |= feed.is_open
        self._last, feed.steps, feed.is_uneven = feed.number, feed.steps + 1, is_uneven

    def __reduce__(self) -> tuple[Any, ...]:
        return FeedReader, ()
