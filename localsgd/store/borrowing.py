"""State dicts without copies, for a caller that is done with them before the next step."""

from __future__ import annotations

from collections.abc import Callable
from contextvars import ContextVar
from typing import Any

IS_BORROWING = ContextVar("is borrowing", default=False)


def is_ours(method: object) -> bool:
    """Whether localsgd defines this method, and not the program's class."""
    return str(getattr(method, "__module__", "")).startswith("localsgd.")


def without_copies(method: Callable[..., Any], *arguments: Any) -> Any:
    """Calls ``state_dict`` or ``load_state_dict``, with which built-in optimizers share arrays.

    Such a state stays as it is until the next step, also in a load.
    """
    token = IS_BORROWING.set(is_ours(method))
    try:
        return method(*arguments)
    finally:
        IS_BORROWING.reset(token)
