"""Finds the trainer that is taking the current step, which the program never shows to ``wrap``."""

from __future__ import annotations

import sys
import traceback
from typing import Any

LIGHTNING_PACKAGES = ("lightning.pytorch", "pytorch_lightning")


def calling_transformers() -> Any:
    """The ``Trainer`` of transformers that is training, or None."""
    return _calling("transformers.trainer", "train")


def calling_lightning(package: str) -> Any:
    """The ``Trainer`` of one of Lightning's packages that is training, or None."""
    return _calling(package, "_run") or _calling(package, "fit")


def _calling(module: str, method: str) -> Any:
    kind = getattr(sys.modules.get(module), "Trainer", ())
    for frame, _ in traceback.walk_stack(None):
        # Reading a frame's variables keeps them alive, so only methods are read.
        is_method = frame.f_code.co_name == method and frame.f_code.co_varnames[:1] == ("self",)
        if kind and is_method and isinstance(frame.f_locals.get("self"), kind):
            return frame.f_locals["self"]
    return None
