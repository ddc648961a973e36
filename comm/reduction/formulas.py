"""The built-in outer steps as formulas for one element, which the kernels have too.

They also work on whole arrays and tensors. ``rest`` is 1 - lr; if it is 0, the mean is used without
rounding. ``old`` is the momentum buffer before the step. ``delta`` is anchor - mean, unless a
subclass of the outer optimizer has changed it, as by clipping.
"""

from __future__ import annotations

from typing import Any


def sgd_step(mean: Any, anchor: Any, rest: Any, *, delta: Any = None) -> tuple[Any]:
    """A step without momentum."""
    return (_without_momentum(mean, _delta(mean, anchor, delta), rest),)


def heavy_ball_step(
    mean: Any, anchor: Any, old: Any, rest: Any, momentum: Any, pull: Any, *, delta: Any = None
) -> tuple[Any, Any]:
    """SGD with momentum; ``pull`` is lr · momentum."""
    delta = _delta(mean, anchor, delta)
    return _without_momentum(mean, delta, rest) - old * pull, old * momentum + delta


def nesterov_step(
    mean: Any, anchor: Any, old: Any, rest: Any, momentum: Any, pull: Any, *, delta: Any = None
) -> tuple[Any, Any]:
    """SGD with Nesterov momentum."""
    delta = _delta(mean, anchor, delta)
    new = old * momentum + delta
    return _without_momentum(mean, delta, rest) - new * pull, new


def slowmo_step(
    mean: Any,
    anchor: Any,
    old: Any,
    rest: Any,
    beta: Any,
    pull: Any,
    gamma: Any,
    *,
    delta: Any = None,
) -> tuple[Any, Any]:
    """SlowMo, where ``rest`` is 1 - alpha and ``pull`` is alpha · gamma · beta."""
    delta = _delta(mean, anchor, delta)
    return _without_momentum(mean, delta, rest) - old * pull, old * beta + delta / gamma


def _delta(mean: Any, anchor: Any, given: Any) -> Any:
    return anchor - mean if given is None else given


def _without_momentum(mean: Any, delta: Any, rest: Any) -> Any:
    return mean + delta * rest if rest != 0 else mean


# In the order of ``Formula`` in ``comm/native/arithmetic.h``.
FORMULAS = (sgd_step, heavy_ball_step, nesterov_step, slowmo_step)
