"""``RoundTimes``: how long the last rounds really took, which corrects what probes predict."""

from __future__ import annotations

import time
from collections import deque
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import replace
from itertools import pairwise
from statistics import fmean, median_low

from localsgd.auto.rule import Costs, Trainee, rounds_s
from localsgd.auto.setting import Setting
from localsgd.auto.stopwatch import rounded
from localsgd.engine.rounds import Rounds

# The median of so many periods counts. The first is slow, since it compiles and gets new memory.
_FEWEST_PERIODS, _MOST_PERIODS = 2, 3


def steps_until_timed(setting: Setting) -> int:
    """After so many steps with a setting, its rounds have a summary."""
    if setting.period is None:
        return 0
    last_steps = setting.delay or setting.period // setting.fragments
    return _FEWEST_PERIODS * setting.period + last_steps + 1


class RoundTimes:
    """Those of one rank with one setting."""

    def __init__(self, setting: Setting, *, is_simulated: bool) -> None:
        # For each round the seconds of its collectives, and those of the training thread's work.
        self._last = deque[tuple[float, float]](maxlen=_MOST_PERIODS * setting.fragments)
        self._setting, self._handling_s = setting, 0.0
        self._counts_handling = setting.delay > 0 and not is_simulated

    @contextmanager
    def recording(self, rounds: Rounds) -> Iterator[None]:
        """A block with all that rounds do after one step."""
        count, taken_s, begin_s = rounds.count, rounds.traffic.seconds, time.thread_time()
        yield
        self._handling_s += (time.thread_time() - begin_s) * self._counts_handling
        if rounds.count > count and self._setting.period:
            self._last.append((rounds.traffic.seconds - taken_s, self._handling_s))
            self._handling_s = 0.0

    def summary(self) -> list[float]:
        """The ``handling_s`` of ``Costs``, and the rounds from the latest on; empty if too few."""
        taken, handled = ([it[i] for it in reversed(self._last)] for i in (0, 1))
        if not self._setting.delay:
            # Two hosts can overtake each other in turn. The late one finds the other's values and
            # continues, while the early one waits for twice the time of a round.
            taken = [*map(fmean, pairwise(taken))]
        if len(taken) < _FEWEST_PERIODS * self._setting.fragments:
            return []
        return [*map(rounded, [self._per_period(handled), *taken])]

    def corrected(
        self, costs: Costs, trainee: Trainee, summaries: Sequence[Sequence[float]]
    ) -> Costs:
        """The costs by the summaries of all ranks."""
        if not all(summaries):
            return costs
        # The rank that comes last to a round waits only for the link and the codec.
        handling_s, *taken = map(min, zip(*summaries, strict=False))
        predicted_s = max(1e-9, rounds_s(self._setting, costs, trainee))
        factor = (costs.copy_share * costs.copy_s + self._per_period(taken)) / predicted_s
        return replace(costs, round_factor=factor, handling_s=handling_s)

    def _per_period(self, of_rounds: Sequence[float]) -> float:
        count = self._setting.fragments
        ends = range(count, len(of_rounds) + 1, count)
        return median_low(sum(of_rounds[end - count : end]) for end in ends)
