"""The interface of codecs, which encode blocks of values for messages between hosts.

Within a host nothing is encoded, since ranks read each other's memory. The owner of a block decodes
its own message, too, so that every rank ends with the same bits.
"""

from __future__ import annotations

from hashlib import blake2b
from typing import Any, Protocol, runtime_checkable

import numpy as np
from numpy.typing import NDArray

type Array = NDArray[Any]
type Message = NDArray[np.uint8]


@runtime_checkable
class Codec(Protocol):
    """Encodes a block of values as bytes, without state.

    If a block has values that are not finite, so must the decoded block. Two methods are optional:
    ``check(dtype, count)`` raises TypeError or ValueError for buffers that the codec cannot encode,
    and ``keyed(key)`` returns the codec with different random numbers for each key.
    """

    name: str

    def encoded_bytes(self, count: int) -> int:
        """The size of the message for ``count`` values, in bytes."""

    def encode(self, values: Array, message: Message) -> None:
        """Encodes ``values``, shape ``(n,)``, into ``message``, shape ``(encoded_bytes(n),)``."""

    def decode(self, message: Message, values: Array) -> None:
        """Decodes ``message`` into ``values``, shape ``(n,)``."""


def check(codec: Codec, dtype: np.dtype[Any], count: int) -> None:
    """Raises TypeError or ValueError if the codec cannot encode such a buffer."""
    own = getattr(codec, "check", None)
    if own is not None:
        own(dtype, count)


def keyed(codec: Codec, key: int) -> Codec:
    """The codec with different random numbers for each key, if it uses any."""
    own = getattr(codec, "keyed", None)
    made: Codec = codec if own is None else own(key)
    return made


def keyed_at(codec: Codec, *place: object) -> Codec:
    """The codec with different random numbers for each place, which its ``repr`` identifies."""
    if not hasattr(codec, "keyed"):
        return codec
    words = repr(place).encode()
    return keyed(codec, int.from_bytes(blake2b(words, digest_size=8).digest(), "little"))


def require_floats(name: str, dtype: np.dtype[Any]) -> None:
    """Raises TypeError for integers, which codecs that round cannot encode."""
    if dtype.kind in "iu":
        raise TypeError(f"codec {name} needs a floating-point buffer, got {dtype.name}")


def as_float32(values: Array) -> Array:
    """The values as float32; the same array if they already are."""
    if values.dtype == np.float32:
        return values
    with np.errstate(all="ignore"):
        return values.astype(np.float32)
