"""``LateSamples``: refuses samples that were recorded too late to weight their gradients."""

from __future__ import annotations

import math

import numpy as np

from localsgd.comm.communicator import Array

# The least int32, which changes no maximum.
_NOTHING = [-(2**31)] * 2


class LateSamples:
    """Compares by which factor late samples would have changed each worker's weight.

    With equal factors, the mean was right. They travel with a reduction of the next pass, since
    workers that skip a step could not take part in another one.

    Attributes:
        message: two integers, of which that reduction takes the maximums.
    """

    def __init__(self) -> None:
        self.message = _NOTHING

    def note(self, weight: float, recorded: float | None) -> None:
        """Takes this worker's weight in a step's mean, and the samples recorded by the step."""
        final = weight if recorded is None else recorded
        if weight or final:
            factor = final / weight if weight else math.inf
            bits = int(np.float32(factor).view(np.int32))
            self.message = [bits, -bits]

    def check(self, maximums: Array) -> None:
        """Raises ValueError if the factors of the last step differed between workers."""
        self.message = _NOTHING
        largest, negated_smallest = maximums.tolist()
        if largest > -negated_smallest:
            raise ValueError(
                "record_samples() came after backward(), which had already averaged the gradients "
                "of the last step with other weights: call it before backward()"
            )
