"""``StepPolicy``: what the wrapper asks a method during a step, outside of rounds."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext
from typing import Any, ClassVar

from localsgd.comm import Codec
from localsgd.comm.codecs.levels import Levels
from localsgd.core.counting import Counting

# Runs a collective and returns its result; again if a worker is lost in it.
type Hold = Callable[[Callable[[], Any]], Any]


class StepPolicy:
    """Averages exact gradients during the schedule's warm-up, and changes nothing else.

    Attributes:
        adjusts: whether the inner optimizer's step needs the block ``adjusting``.
        leaves_out_gradients: whether their averages leave out a worker with NaN or infinity.
    """

    adjusts: ClassVar[bool] = False
    leaves_out_gradients = False

    def __init__(self, counting: Counting) -> None:
        self._counting = counting

    def before_gradients(self, hold: Hold) -> None:
        """Called on all workers before a step's gradients are averaged or used, also repeatedly."""

    @property
    def averages_gradients(self) -> bool:
        """Whether all workers should average the gradients of the next step."""
        return self._counting.step < getattr(self._counting.schedule, "warmup_steps", 0)

    @property
    def gradient_codec(self) -> Codec | Levels | None:
        """How hosts compress these gradients; None sends them exactly."""
        return None

    def communicating(self) -> AbstractContextManager[None]:
        """A block in which this worker communicates outside of rounds."""
        return self._counting.waiting()

    def adjusting(self, optim: Any) -> AbstractContextManager[None]:
        """A block for the step of the inner optimizer, whose hyperparameters may differ in it."""
        return nullcontext()

    def unadjusted(self) -> AbstractContextManager[None]:
        """A block within ``adjusting`` for the program's code, which must see its own values."""
        return nullcontext()
