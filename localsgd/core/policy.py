"""``StepPolicy``: what a training asks its averager during a step, outside of rounds."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext
from typing import Any, Protocol

from localsgd.comm import Codec
from localsgd.comm.codecs.levels import Levels
from localsgd.core.counting import Counting
from localsgd.core.listeners import Hold


class StepPolicy(Protocol):
    """How gradients are averaged and the inner optimizer steps, in the order of a step."""

    def before_gradients(self, hold: Hold) -> None:
        """Called on all workers before a step's gradients are averaged or used, also repeatedly."""

    @property
    def averages_gradients(self) -> bool:
        """Whether all workers should average the gradients of the next step."""

    @property
    def gradient_codec(self) -> Codec | Levels | None:
        """How hosts compress these gradients; None sends them exactly."""

    @property
    def leaves_out_gradients(self) -> bool:
        """Whether averages of gradients should leave out a worker with NaN or infinity."""

    def communicating(self) -> AbstractContextManager[None]:
        """A block in which this worker communicates outside of rounds."""

    def adjusting(self, optim: Any) -> AbstractContextManager[None]:
        """A block for the step of the inner optimizer, whose hyperparameters may differ in it."""

    def unadjusted(self) -> AbstractContextManager[None]:
        """A block within ``adjusting`` for the program's code, which must see its own values."""

    @property
    def end_step(self) -> Callable[[int], None] | None:
        """Called with a step's number when the averager counts it, before its rounds."""


class WarmupPolicy:
    """Averages exact gradients during the schedule's warm-up, and changes nothing else."""

    gradient_codec: Codec | None = None
    leaves_out_gradients = False
    end_step = None

    def __init__(self, counting: Counting) -> None:
        self._counting = counting

    def before_gradients(self, hold: Hold) -> None:
        pass

    @property
    def averages_gradients(self) -> bool:
        return self._counting.step < getattr(self._counting.schedule, "warmup_steps", 0)

    def communicating(self) -> AbstractContextManager[None]:
        return nullcontext()

    def adjusting(self, optim: Any) -> AbstractContextManager[None]:
        return nullcontext()

    def unadjusted(self) -> AbstractContextManager[None]:
        return nullcontext()
