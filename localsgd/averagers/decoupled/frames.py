"""Messages between hosts: a JSON header, and a body of arrays.

A body must have the length that its header implies; only then is memory allocated for it. Nothing
that arrives is executed.
"""

from __future__ import annotations

import asyncio
import json
import struct
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any

import numpy as np

from localsgd.comm.communicator import Array, as_bytes

# A fixed mark, and the lengths of header and body in bytes.
_LENGTHS = struct.Struct("<4sIQ")
_MARK = b"lsgd"
LONGEST_HEAD, _PIECE_BYTES = 1 << 18, 1 << 20


class FrameError(ValueError):
    """A message does not have the format of this run."""


def encode(head: Mapping[str, Any], arrays: Sequence[Array] = ()) -> bytes:
    """A message as bytes; the arrays are copied."""
    text = json.dumps(head).encode()
    body = b"".join(as_bytes(array).tobytes() for array in arrays)
    return _LENGTHS.pack(_MARK, len(text), len(body)) + text + body


def decode(message: bytes) -> tuple[dict[str, Any], bytearray]:
    """Header and body of a message that ``encode`` has created."""
    _, of_head, _ = _LENGTHS.unpack_from(message)
    begin = _LENGTHS.size + of_head
    return json.loads(message[_LENGTHS.size : begin]), bytearray(message[begin:])


def arrays_in(body: Any, shapes: Iterable[tuple[int, np.dtype[Any]]]) -> list[Array]:
    """The arrays in a body, given their lengths and dtypes."""
    found, begin = list[Array](), 0
    for count, dtype in shapes:
        found.append(np.frombuffer(body, dtype, count, begin))
        begin += count * dtype.itemsize
    return found


async def receive(
    reader: asyncio.StreamReader,
    nbytes_of: Callable[[Mapping[str, Any]], int],
    alive: Callable[[], object] = lambda: None,
) -> tuple[dict[str, Any], bytearray]:
    """Header and body of the next message.

    Args:
        nbytes_of: the length of the body that a header implies.
        alive: called for each piece that arrives.

    Raises:
        FrameError: if what arrives is no such message.
        asyncio.IncompleteReadError, OSError: if the connection breaks.
    """
    mark, of_head, of_body = _LENGTHS.unpack(await reader.readexactly(_LENGTHS.size))
    if mark != _MARK or of_head > LONGEST_HEAD:
        raise FrameError(f"a message must begin with {_MARK!r}, got {mark!r} and {of_head} bytes")
    try:
        head = json.loads(await reader.readexactly(of_head))
        wanted = nbytes_of(head) if isinstance(head, dict) and "kind" in head else -1
    except (ValueError, KeyError, TypeError, IndexError, OverflowError, RecursionError) as error:
        raise FrameError(f"a message must have a valid header, got {error!r}") from None
    if of_body != wanted:
        raise FrameError(f"a message must have {wanted} bytes, got {of_body} with {head!r:.200}")
    alive()
    body = bytearray(of_body)
    for begin in range(0, of_body, _PIECE_BYTES):
        end = min(begin + _PIECE_BYTES, of_body)
        body[begin:end] = await reader.readexactly(end - begin)
        alive()
    return head, body
