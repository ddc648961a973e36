"""Finds the best variant of each baseline, with a seed that is in no result.

A baseline's loss does not depend on the link, so the candidates train on an unthrottled one. They
are ranked by a predicted time, since timing noise would otherwise pick among similar ones.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from functools import cached_property, partial
from itertools import pairwise
from typing import Any

from benchmarks.links import sides
from benchmarks.links.curve import Curve, schedule
from benchmarks.links.runs import Results
from benchmarks.links.sides import TUNING_SEED, Side
from benchmarks.links.task import Task, shapes
from localsgd.tuning.hyperparameters import SHORTEST_PERIOD

# Of the schedules that turn a loss into an efficiency, in the task's samples.
_LENGTHS = (0.3, 0.7, 1.0, 1.4)
_LRS = [float(f"{digits}e{power}") for power in range(-6, 0) for digits in (1, 1.5, 2, 3, 5, 7)]
_VALUES: dict[str, Sequence[float]] = {
    "lr": _LRS,
    "rank": (1, 4, 16),
    # With error feedback, torch allows no earlier start.
    "start": (2, 16),
    "outer_lr": (0.4, 0.7, 1.0, 1.3, 1.6),
    "outer_momentum": (0, 0.3, 0.6, 0.9),
}
# The options are improved in this order.
_OPTIONS = {
    sides.POWER_SGD: ("rank", "start", "lr"),
    sides.POST_LOCAL: ("period", "lr", "period"),
    sides.TORCHFT: ("period", "outer_momentum", "outer_lr", "lr", "streaming", "period"),
}
# Fragments and alpha. With an alpha of 0, torchft would discard the steps of a delay.
_STREAMING = ((1, 0.0), (1, 0.5), (2, 0.5))
# The arithmetic of a round, or of a step of PowerSGD, in bare steps.
_ARITHMETIC = 0.5


class Tuning:
    """That of one task."""

    def __init__(self, task: Task, results: Results) -> None:
        self._task = task
        self._results = results
        self._tried: list[Side] = []

    @cached_property
    def whole_batch(self) -> Side:
        """One machine that computes what DDP does, so its best learning rate is also DDP's."""
        return self._with_best_lr(Side(sides.ONE_MACHINE, self._task.first_lr, self._task.batch))

    def single_machines(self) -> list[Side]:
        """Each batch with its best learning rate."""
        candidates = []
        for batch in self._task.single_batches:
            lr = _nearest_lr(self.whole_batch.lr * math.sqrt(batch / self._task.batch))
            candidates.append(self._with_best_lr(Side(sides.ONE_MACHINE, lr, batch)))
        return candidates

    def one_machine(self) -> Side:
        """The fastest of these, by measured step times."""
        step_s = self._results.step_times(self._task)
        return max(
            self.single_machines(),
            key=lambda side: self.efficiency(side) * side.batch / step_s[side.batch],
        )

    def baseline(self, method: str) -> dict[int, Side]:
        """The best variant by ratio, among all that were tried for any link."""
        winners = self._search(method)
        # A later search may have found what also suits a faster link.
        extra = [_with_delay(winners[slow], fast) for fast, slow in pairwise(winners)]
        if method == sides.TORCHFT:
            # As wrap does it. Changing one option at a time may not lead there.
            lr = _nearest_lr(0.4 * self.whole_batch.lr)
            period = self._task.steps // 16
            extra.append(
                Side(method, lr, period=period, outer_lr=1.0, outer_momentum=0.6, fragments=1)
            )
            extra.append(_with_delay(extra[0]._replace(period=SHORTEST_PERIOD), min(winners)))
        self._losses(extra)
        tried = [side for side in self._tried if side.method == method]
        return {ratio: max(tried, key=partial(self._speed, ratio=ratio)) for ratio in winners}

    def _search(self, method: str) -> dict[int, Side]:
        """Each link's search starts from the winner on the next faster one."""
        lr = self.whole_batch.lr
        period = self._task.steps // 8
        side = {
            sides.POWER_SGD: Side(method, lr, rank=4, start=2),
            sides.POST_LOCAL: Side(method, lr, period=period),
            sides.TORCHFT: Side(
                method, lr, period=period, outer_lr=1.0, outer_momentum=0.3, fragments=1
            ),
        }[method]
        winners = {}
        for ratio in self._task.ratios:
            side = _with_delay(side, ratio)
            for option in _OPTIONS[method]:
                side = self._improved(side, option, partial(self._speed, ratio=ratio), ratio)
            winners[ratio] = side
        return winners

    def efficiency(self, side: Side) -> float:
        """The share of the task's samples with which DDP reaches the same loss."""
        return self._curve.cost_of(self._losses([side])[0])

    @cached_property
    def _curve(self) -> Curve:
        trainings = [schedule(self._task, self.whole_batch, TUNING_SEED, each) for each in _LENGTHS]
        losses = [run.loss for run in self._results.runs(trainings)]
        return Curve(zip(_LENGTHS, losses, strict=True))

    def _speed(self, side: Side, ratio: int) -> float:
        return self.efficiency(side) / predicted_step(self._task, side, ratio)

    def _with_best_lr(self, side: Side) -> Side:
        return self._improved(side, "lr", lambda each: -self._losses([each])[0])

    def _improved(
        self, side: Side, option: str, score: Callable[[Side], float], ratio: int = 0
    ) -> Side:
        """Changes one option until no neighboring value has a higher score."""
        while True:
            neighbors = [_with_delay(each, ratio) for each in self._neighbors(side, option)]
            # They share one launch.
            self._losses([side, *neighbors])
            best = max([side, *neighbors], key=score)
            if best == side:
                return side
            side = best

    def _neighbors(self, side: Side, option: str) -> list[Side]:
        if option == "streaming":
            return [side._replace(fragments=count, alpha=alpha) for count, alpha in _STREAMING]
        # Each divides the steps, so the last step has a round. The longest is one final average.
        periods = [self._task.steps >> halvings for halvings in range(6)]
        values: Sequence[Any] = periods if option == "period" else _VALUES[option]
        index = values.index(getattr(side, option))
        return [side._replace(**{option: value}) for value in values[max(0, index - 1) : index + 2]]

    def _losses(self, candidates: Sequence[Side]) -> list[float]:
        self._tried += [side for side in candidates if side not in self._tried]
        trainings = [schedule(self._task, side, TUNING_SEED) for side in candidates]
        return [run.loss for run in self._results.runs(trainings)]


def predicted_step(task: Task, side: Side, ratio: int) -> float:
    """The mean time of a baseline's step, in bare steps."""
    if side.method == sides.POWER_SGD:
        return 1 + _ARITHMETIC + ratio * (_sent_share(task, side.rank) + side.start / task.steps)
    waiting = max(0, ratio - side.fragments * side.delay)
    return 1 + (_ARITHMETIC + waiting) / side.period


def _sent_share(task: Task, rank: int) -> float:
    """PowerSGD sends two thin factors of each matrix, and whole vectors."""
    sent = sum(min(shape.numel(), rank * sum(shape)) for shape in shapes(task))
    return sent / sum(shape.numel() for shape in shapes(task))


def _with_delay(side: Side, ratio: int) -> Side:
    """If torchft streams, its delay covers a fragment's transfer, as far as the period allows."""
    if not side.alpha:
        return side._replace(delay=0)
    return side._replace(delay=min(ratio // side.fragments, side.period // side.fragments - 1))


def _nearest_lr(wanted: float) -> float:
    return min(_LRS, key=lambda lr: abs(math.log(lr / wanted)))
