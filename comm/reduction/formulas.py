"""The built-in outer steps as formulas for one element, which the kernels have too.

They also work on whole arrays and tensors. ``rest`` is 1 - lr; if it is 0, the mean is used without
rounding. ``old`` is the momentum buffer before the step.
"""

from __future__ import annotations

from typing import Any


def sgd_step(mean: Any, anchor: Any, rest: Any) -> tuple[Any]:
    """A step without momentum."""
    return (mean + (anchor - mean) * rest if rest != 0 else mean,)


def heavy_ball_step(
    mean: Any, anchor: Any, old: Any, rest: Any, momentum: Any, pull: Any
) -> tuple[Any, Any]:
    """SGD with momentum; ``pull`` is lr · momentum."""
    delta = anchor - mean
    value = mean + delta * rest if rest != 0 else mean
    return value - old * pull, old * momentum + delta


def nesterov_step(
    mean: Any, anchor: Any, old: Any, rest: Any, momentum: Any, pull: Any
) -> tuple[Any, Any]:
    """SGD with Nesterov momentum."""
    delta = anchor - mean
    new = old * momentum + delta
    value = mean + delta * rest if rest != 0 else mean
    return value - new * pull, new


def slowmo_step(
    mean: Any, anchor: Any, old: Any, rest: Any, beta: Any, pull: Any, gamma: Any
) -> tuple[Any, Any]:
    """SlowMo, where ``rest`` is 1 - alpha and ``pull`` is alpha · gamma · beta."""
    delta = anchor - mean
    value = mean + delta * rest if rest != 0 else mean
    return value - old * pull, old * beta + delta / gamma


# In the order of ``Formula`` in ``comm/native/arithmetic.h``.
FORMULAS = (sgd_step, heavy_ball_step, nesterov_step, slowmo_step)
