"""``Balancer``: divides global batches so that all workers need the same time for a step.

Each worker times its steps, without the waits for others. At a review, workers adopt shares in
proportion to the samples per second that they sent at the previous one, and send new figures in the
background. A step's fixed cost makes a small share look slow, so shares keep moving until the times
are equal.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import suppress
from statistics import fmean
from typing import Any
from weakref import WeakMethod

from localsgd.checks import checked_count, checked_flag
from localsgd.comm import RankFailure
from localsgd.comm.communicator import Communicator, Request
from localsgd.data.feed import own_feed
from localsgd.data.shares import divide

# An epoch, and a position in it.
type Place = tuple[int, int]

# Reviews are frequent at first; later they are at least this many batches and seconds apart.
_FIRST_REVIEW, _BATCHES_APART, _SECONDS_APART = 2, 16, 2.0
# New shares must save this part of a step, plus the noise divided by the number of timed steps.
_LEAST_GAIN, _NOISE = 0.02, 0.2


def check_speed_options(by_speed: bool, largest: int | None) -> None:
    """Raises TypeError or ValueError unless the options are valid."""
    checked_flag("by_speed", by_speed)
    if largest is not None:
        checked_count("largest", largest, at_least=1)
        if not by_speed:
            raise ValueError(f"largest limits the batches of by_speed=True, got {largest=} alone")


def first_shares(given: Sequence[int], least: Sequence[int], most: Sequence[int]) -> list[int]:
    """The shares before any step was timed: those given, as far as they are within the limits."""
    if sum(most) < sum(given):
        raise ValueError(
            f"largest must leave room for the {sum(given)} samples of a step, got room for "
            f"{[*most]} on the workers: raise it, or lower the batch size"
        )
    return divide(sum(given), given, least, most)


class Balancer:
    """One worker's side of the measurement; all workers have the same shares at every place."""

    def __init__(
        self, comm: Communicator, shares: Sequence[int], least: Sequence[int], most: Sequence[int]
    ) -> None:
        """Collective; the sequences have the first share and the limits of every worker."""
        # In a separate group, reviews need not wait for a round that is on its way.
        self._comm, self._group, self._feed = comm, comm.split(0), own_feed()
        self._least, self._most = least, most
        # The shares from each place on. Those of the first entry also apply before it.
        self._plan: list[tuple[Place, list[int]]] = [((0, 0), [*shares])]
        self._batches, self._next_review, self._longest_gap = 0, _FIRST_REVIEW, _BATCHES_APART
        self._report: tuple[Request, list[Any]] | None = None
        # Seconds per sample of the steps since the last review.
        self._laps: list[float] = []
        # The current step: when it began, the steps before it, and its samples so far.
        self._began_s: float | None = None
        self._steps, self._samples = self._feed.steps, 0

    @property
    def newest(self) -> list[int]:
        """The shares that were chosen last."""
        return self._plan[-1][1]

    def shares_at(self, place: Place) -> list[int]:
        """The samples of every worker in the global batch that starts at this place."""
        return next((it for since, it in self._plan[::-1] if since <= place), self._plan[0][1])

    def resume(self, shares: object) -> None:
        """Continues with saved shares, if they fit the workers and their global batch."""
        own = self.newest
        if isinstance(shares, list) and len(shares) == len(own) and sum(shares) == sum(own):
            own = divide(sum(own), shares, self._least, self._most)
        self._plan = [((0, 0), own)]

    def time_batch(self, samples: int) -> None:
        """Notes that the program has received a batch; not collective.

        Raises:
            ValueError: if workers need not take the same steps.
        """
        feed = self._feed
        feed.clock = WeakMethod(self._now)
        if feed.steps != self._steps:
            if feed.is_uneven:
                raise ValueError(
                    "by_speed=True needs workers that take the same steps, got uneven() or a "
                    "method in which a slow worker takes fewer: leave it out"
                )
            now_s = feed.busy_s()
            # The first step is not timed, since it allocates and compiles.
            if self._began_s is not None and self._samples:
                self._laps.append((now_s - self._began_s) / self._samples)
            self._began_s, self._steps, self._samples = now_s, feed.steps, 0
        self._samples += samples

    def count_batch(self, ahead: int, place_after: Callable[[int], Place]) -> None:
        """Counts a batch, and reviews the shares if that is due. Collective.

        Args:
            ahead: how many later global batches this worker may have read already.
            place_after: the place after this many later global batches.
        """
        self._batches += 1
        if self._batches < self._next_review:
            return
        # The training notices a lost worker by itself.
        with suppress(RankFailure), self._feed.waiting():
            self._adopt_report(place_after)
            self._send_report(ahead)
            # Until the first figures arrive, a job is as slow as its slowest worker.
            if self._batches == _FIRST_REVIEW:
                self._adopt_report(place_after)
        self._next_review += min(max(2, self._batches // 4), self._longest_gap)

    def _now(self) -> float:
        return self._comm.computed()

    def _send_report(self, ahead: int) -> None:
        laps, self._laps, found = sorted(self._laps), [], list[Any]()
        # The longest steps may contain an evaluation or a checkpoint.
        usual = laps[: max(1, len(laps) * 9 // 10)]
        own = [fmean(usual) if usual else 0.0, len(laps), ahead]

        def exchange(group: Communicator) -> None:
            found.extend(group.collect(own, label="the speeds of a sampler with by_speed=True"))

        self._report = self._group.start(exchange), found

    def _adopt_report(self, place_after: Callable[[int], Place]) -> None:
        if self._report is None:
            return
        (request, found), self._report = self._report, None
        request.wait()
        sample_s, laps, ahead = zip(*found, strict=True)
        if min(sample_s) <= 0:
            return

        def step_s(shares: Sequence[int]) -> float:
            return float(max(share * it for share, it in zip(shares, sample_s, strict=True)))

        better = divide(sum(self.newest), [1 / it for it in sample_s], self._least, self._most)
        self._longest_gap = max(_BATCHES_APART, int(_SECONDS_APART / step_s(better)))
        if step_s(better) < (1 - _LEAST_GAIN - _NOISE / min(laps)) * step_s(self.newest):
            now, since = place_after(0), place_after(max(ahead))
            coming = [entry for entry in self._plan if now < entry[0] < since]
            self._plan = [(now, self.shares_at(now)), *coming, (since, better)]
