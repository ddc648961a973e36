"""Converts numbers of numpy and containers of configuration libraries to those of Python."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

import numpy as np


def as_plain(value: Any) -> Any:
    """The value as numbers, strings, lists, tuples and dicts; other objects stay as they are.

    >>> as_plain({np.int8(1): range(2), "betas": np.array([0.5, 0.25])})
    {1: [0, 1], 'betas': [0.5, 0.25]}
    """
    if isinstance(value, np.generic | np.ndarray):
        return value.tolist()
    if isinstance(value, Mapping):
        return {as_plain(key): as_plain(entry) for key, entry in value.items()}
    if isinstance(value, Sequence) and not isinstance(value, str | bytes | bytearray):
        entries = [as_plain(entry) for entry in value]
        return tuple(entries) if isinstance(value, tuple) else entries
    return value
