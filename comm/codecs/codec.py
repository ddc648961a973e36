"""The interface of codecs, which encode blocks of values for messages between hosts.

Within a host nothing is encoded, since ranks read each other's memory. The owner of a block decodes
its own message, too, so that every rank ends with the same bits.
"""

from __future__ import annotations

from collections.abc import Mapping
from hashlib import blake2b
from typing import Any, Literal, NamedTuple, Protocol, TypeGuard, cast, runtime_checkable

import numpy as np
from numpy.typing import NDArray

type Array = NDArray[Any]
type Message = NDArray[np.uint8]

# What a message contains: a host's values for the owner of a part, or the result from the owner.
type Way = Literal["values", "result"]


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


@runtime_checkable
class PlacedCodec(Protocol):
    """A codec with state for each element, such as error feedback.

    It treats all hosts alike: the owner's host also encodes and decodes its values before they are
    added.

    If it has a true attribute ``is_direct``, a mean has no owners: every host sends its message to
    all others, and updates all elements that its ranks hold. It ends with the result plus what its
    own message has lost, so hosts differ afterwards.

    With a true attribute ``is_relative``, a rank ends with that minus its own values.

    With a true attribute ``is_divided``, the ranks of each host have equal values. So each one
    reads and writes only the parts that it holds, and only in its own buffer.

    If it has the ``codec`` of its messages and a method ``changes(part)`` that returns ``Changes``,
    the kernels may take its place.
    """

    name: str

    def encoded_bytes(self, count: int) -> int:
        """As ``Codec.encoded_bytes``."""

    def at(self, part: slice, way: Way) -> Codec:
        """Returns the codec for these elements of the buffer."""


class Changes(NamedTuple):
    """What a ``PlacedCodec`` does in some elements, as arrays of their shape.

    It sends ``values + unsent - base``. The receiver adds ``base``, and the sender keeps what is
    then missing in ``unsent``. A result becomes the next ``base``. With a direct codec, ``base`` is
    instead the first array of the update's rule.

    Attributes:
        unsent: by the way of the message; empty without error feedback.
    """

    base: Array
    unsent: Mapping[str, Array]


def is_placed(codec: object) -> TypeGuard[PlacedCodec]:
    """Whether a codec has state; ``isinstance`` with a protocol takes as long as decoding."""
    return hasattr(codec, "at")


def is_direct(codec: object) -> bool:
    """Whether hosts exchange the messages of this ``PlacedCodec`` directly."""
    return getattr(codec, "is_direct", False)


def at(codec: Codec | PlacedCodec, part: slice, way: Way) -> Codec:
    """The codec for these elements of a buffer."""
    return codec.at(part, way) if is_placed(codec) else cast(Codec, codec)


def check(codec: Codec | PlacedCodec, dtype: np.dtype[Any], count: int) -> None:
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
