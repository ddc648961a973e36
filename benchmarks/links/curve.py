"""What one machine needs to reach a loss, from whole schedules of several lengths."""

from __future__ import annotations

import math
from collections.abc import Iterable
from itertools import pairwise

from benchmarks.links.sides import Side, Training
from benchmarks.links.task import Task


def schedule(task: Task, side: Side, seed: int, length: float = 1.0) -> Training:
    """A training on that multiple of the task's samples, whatever its batch."""
    steps = length * task.steps * task.batch / (side.batch or task.batch)
    return Training(task.name, side, round(steps), seed)


class Curve:
    """Between two schedules, the loss is taken to be linear in the logarithm of the cost."""

    def __init__(self, costs_and_losses: Iterable[tuple[float, float]]) -> None:
        self._points: list[tuple[float, float]] = []
        for cost, loss in sorted(costs_and_losses):
            # One machine would not choose a longer schedule that ends worse.
            if not self._points or loss < self._points[-1][1]:
                self._points.append((cost, loss))

    def covers(self, loss: float) -> bool:
        return self._points[-1][1] <= loss <= self._points[0][1]

    def cost_of(self, loss: float) -> float:
        """Extrapolates a loss that it does not cover."""
        pairs = [*pairwise(self._points)]
        nearest = next((pair for pair in pairs if pair[1][1] <= loss), pairs[-1])
        (short_cost, short_loss), (long_cost, long_loss) = nearest
        share = (short_loss - loss) / (short_loss - long_loss)
        return short_cost * math.pow(long_cost / short_cost, share)
