"""Notes the exit code of a program, which Python does not tell exit functions."""

from __future__ import annotations

import builtins
import sys
import threading
from typing import Any

from .patches import Feature, Function

EXIT_CODES = Feature(
    "noting the exit code",
    lost="a rank that exits with an error would leave the others waiting",
    is_required=True,
)


class Exit:
    """How this process ends.

    Attributes:
        code: its exit code, once the program has ended. ``localsgd run`` sets it, too.
    """

    code = 0


@EXIT_CODES.patch("sys", "exit")
# ``python -S`` has neither.
@EXIT_CODES.patch("builtins", *(name for name in ("exit", "quit") if hasattr(builtins, name)))
def _note_exit(original: Function, /, *args: Any, **kwargs: Any) -> None:
    try:
        original(*args, **kwargs)
    except SystemExit as leaving:
        vars(leaving)["_localsgd"] = _Status(leaving.code)
        raise


class _Status:
    """Is deleted with its ``SystemExit``; if no Python code runs then, that ends the program."""

    def __init__(self, status: object) -> None:
        self._code = status & 0xFF if isinstance(status, int) else int(status is not None)

    def __del__(self) -> None:
        if not sys.is_finalizing() and sys._getframe().f_back is None and _is_main_thread():
            Exit.code = self._code


def _is_main_thread() -> bool:
    return threading.current_thread() is threading.main_thread()
