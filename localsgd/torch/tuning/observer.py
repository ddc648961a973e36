"""``Observer``: samples one rank's weights around every local step, for two checks.

``WriteWatch`` looks at what happens between steps, and ``RoundCheck`` at the effect of rounds.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextlib import contextmanager

import torch
from torch import Tensor

from localsgd.torch.inspection.round_check import RoundCheck, Step
from localsgd.torch.inspection.sampling import Sampler, sample_gradients, watch_writes
from localsgd.tuning.averager import AutoAverager

# Once rounds have held for a cycle of so many periods, only the first of each cycle are checked.
# A finding needs three in a row.
_CYCLE_PERIODS = 16
_CHECKED_PERIODS = 4


class Observer:
    """Never communicates, and never waits for a device.

    Attributes:
        params: those that it watches, by name; none is empty.
        is_stale: a boolean on the device, which stays true once a check has found something.
        check: has the findings about rounds.
        history: has the program's earlier writes.
    """

    def __init__(
        self,
        averager: AutoAverager,
        params: Mapping[str, Tensor],
        in_use: Callable[[], Sequence[Tensor]],
        tables: Collection[int],
    ) -> None:
        """
        Args:
            in_use: returns for each parameter the tensor that the model uses now.
            tables: the ids of the embeddings with ``max_norm``.
        """
        self._averager = averager
        self.params = params
        self._sampler = sampler = Sampler(in_use())
        has_max_norm = [id(param) in tables for param in params.values()]
        self._watch = watch_writes(sampler, in_use, has_max_norm)
        self.history = self._watch.history
        self.check = RoundCheck(sampler, self.sample, has_peers=averager.comm.size > 1)
        self.is_stale = torch.zeros((), dtype=torch.bool, device=sampler.device)
        # The samples of the current step; the last exists only if the workers meet after it.
        self._start = self._before = self.sample
        self._stepped: Tensor | None = None
        # The previous step, unless something else has come between, and whether it had a round.
        self._previous: Step | None = None
        self._had_round = False
        self._rounds_at_period = averager.rounds
        self._periods = 0
        self._copied_count = 0
        self._resting: Collection[int] = ()

    @property
    def sample(self) -> Tensor:
        """The values that it has seen last, shape ``(parameters, 64)``."""
        sample: Tensor = self._watch.sample
        return sample

    @property
    def _checks_rounds(self) -> bool:
        """Always if an optimizer has a copy of the weights, to which it may return in any step."""
        cycle, period = divmod(self._periods, _CYCLE_PERIODS)
        return cycle == 0 or period < _CHECKED_PERIODS or self._copied_count > 0

    def check_all_rounds(self) -> None:
        """Call it after a restart, since the program may work differently from now on."""
        self._periods = 0

    def watches(self, params: Mapping[str, Tensor]) -> bool:
        return [*map(id, params.values())] == [*map(id, self.params.values())]

    def before_step(self, *, counts_nan: bool) -> None:
        self._start = self.sample
        is_written = self._watch.before_step(self._averager.step, self._averager.rule.plan.period)
        if is_written is not None:
            self.is_stale |= is_written if counts_nan else is_written & self.sample.isfinite().all()
        self._before = self.sample

    def before_meeting(self, copied: Collection[int], resting: Collection[int]) -> None:
        """Call it between the optimizer's step and a meeting of the workers.

        Args:
            copied: the ids of parameters whose optimizer keeps a copy of the weights.
            resting: the ids of those that get no results.
        """
        self._resting = resting
        if len(copied) != self._copied_count:
            self._copied_count = len(copied)
            self.check.expect_pull([id(param) in copied for param in self.params.values()])
        if self._checks_rounds:
            self._stepped = self._watch.read()

    def after_step(self) -> None:
        self._watch.after_step()
        if not self._checks_rounds:
            self._previous = self._stepped = None
            self._count_period()
            return
        has_met = self._stepped is not None
        stepped = self.sample if self._stepped is None else self._stepped
        step = Step(self._start, self._before, stepped, self.sample)
        self._stepped = None
        self.check.record_step(step)
        is_judged = self._previous is not None and (self._had_round or self._copied_count > 0)
        if self._previous is not None and is_judged:
            gradient = sample_gradients(self._sampler, self.params.values())
            if self._copied_count:
                self.check.judge_later(self._previous, step, gradient)
            if self._had_round:
                self.check.judge(self._previous, step, gradient)
        if has_met:
            self._record_round(step)
        if has_met or is_judged:
            self.is_stale |= self.check.has_findings
        self._previous = step
        self._had_round = has_met

    def after_skip(self, *, has_written: bool) -> None:
        """Ends a skipped step. The weights may be changed for a moment, so it does not look."""
        self._stepped = None
        if has_written:
            self._watch.after_step()

    @contextmanager
    def changing(self, *, is_judged: bool) -> Iterator[None]:
        """A block in which localsgd changes the weights outside of a meeting, as in a flush."""
        before = self._watch.read()
        yield
        after = self._watch.read()
        # What the program has written since the last look is still to be seen.
        self._watch.sample = after + (self.sample - before).nan_to_num(0)
        step = Step(before, before, before, after)
        self._record_round(step)
        self._start = self._before = self.sample
        self._previous = step if is_judged else None
        self._had_round = True

    def _record_round(self, step: Step) -> None:
        self.check.record_round(step)
        # While others are out of data, rounds may leave this worker as it is.
        if self._count_period() and not self._averager.counting.ledger.uneven:
            self.check.end_period([id(param) in self._resting for param in self.params.values()])

    def _count_period(self) -> bool:
        """Returns whether all parameters have had another round."""
        averager = self._averager
        is_complete = (
            averager.rounds >= self._rounds_at_period + averager.rule.plan.setting.fragments
        )
        if is_complete:
            self._rounds_at_period = averager.rounds
            self._periods += 1
        return is_complete
