"""Codecs that round values to a narrower dtype."""

from __future__ import annotations

from typing import Any

import ml_dtypes
import numpy as np
from numpy.typing import DTypeLike, NDArray

from .. import native
from .codec import require_floats


class Cast:
    """Rounds values to a narrower floating-point dtype; values beyond its range become infinite."""

    def __init__(self, dtype: DTypeLike) -> None:
        """
        Raises:
            TypeError: if ``dtype`` is no floating-point dtype.
        """
        self._dtype = np.dtype(dtype)
        if self._dtype.kind in "iub":
            raise TypeError(
                f"dtype must be a floating-point dtype, got {self._dtype.name}; Int8() rounds to "
                "8 bits with a scale"
            )
        self.name = self._dtype.name

    def check(self, dtype: np.dtype[Any], count: int) -> None:
        require_floats(self.name, dtype)

    def encoded_bytes(self, count: int) -> int:
        return count * self._dtype.itemsize

    def encode(self, values: NDArray[Any], message: NDArray[np.uint8]) -> None:
        if native.kernels and self._has_kernels(values, message):
            native.kernels.encode_float16(values, message)
        else:
            with np.errstate(all="ignore"):
                message.view(self._dtype)[...] = values

    def decode(self, message: NDArray[np.uint8], values: NDArray[Any]) -> None:
        if native.kernels and self._has_kernels(values, message):
            native.kernels.decode_float16(message, values)
        else:
            values[...] = message.view(self._dtype)

    def _has_kernels(self, values: NDArray[Any], message: NDArray[np.uint8]) -> bool:
        """numpy converts float16 without vector instructions."""
        has_dtypes = self.name == "float16" and values.dtype == np.float32
        return bool(has_dtypes and message.itemsize == 1 and values.flags.c_contiguous)


FLOAT16 = Cast(np.float16)
BFLOAT16 = Cast(ml_dtypes.bfloat16)
