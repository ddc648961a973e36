"""Adam's moments in the state of an optimizer of numpy or torch."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

FIRST_MOMENT = ("exp_avg",)
SECOND_MOMENT = ("exp_avg_sq", "max_exp_avg_sq")


def scale(state: dict[str, Any], keys: Iterable[str], factor: float) -> None:
    """Multiplies those of these entries that a parameter's state has, in place."""
    for key in keys:
        if state.get(key) is not None:
            state[key] *= factor
