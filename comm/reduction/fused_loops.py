"""The three passes of a compressed mean as loops for numba, with the bits of numpy.

Each works on one tile after the other, which stays in the cache while the codec's loops and these
use it. So a pass reads and writes each array in memory once. A row of ``tiles`` has the start and
stop of a tile, and then its ``Scaled.places`` in the message. An empty array stands for one that
this round does not have. Each inner loop does one simple thing, so that it is vectorized.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import cache
from typing import Any

import numpy as np

from ..codecs.scaled import Loops
from ..compiled import compiled_once
from ..contract import Array
from .mean_loop import Step


@cache
def sending(codec: Loops) -> Callable[..., None]:
    """Encodes ``values + unsent - base``, and marks the tiles that numpy must encode again."""
    encode = compiled_once(codec.encode, codec.any_order)

    def send(
        tiles: Array,
        block: int,
        length: int,
        message: Array,
        values: Array,
        base: Array,
        unsent: Array,
        doubtful: Array,
    ) -> None:
        room = np.empty(length, np.float32)
        for index in range(len(tiles)):
            start, stop, a, b, c, d = tiles[index]
            moved, own = room[: stop - start], values[start:stop]
            old, left = base[start:stop], unsent[start:stop]
            if left.size:
                for i in range(own.size):
                    moved[i] = own[i] + left[i] - old[i]
            elif old.size:
                for i in range(own.size):
                    moved[i] = own[i] - old[i]
            else:
                moved = own
            doubtful[index] = encode(moved, message[a:b].view(np.float32), message[c:d], block)

    return compiled_once(send)


@cache
def combining(codec: Loops, step: Step | None, kept: int) -> Callable[..., bool]:
    """Decodes the messages of all hosts, takes their mean and the outer step, and writes ``out``.

    With ``own``, this host is number ``home``. If there is a base, the result gets what its message
    has lost of ``own``; otherwise ``own`` counts instead of that message. ``total`` is the sum of
    the weights if ``divides``, else its reciprocal. The other arguments are those of ``_write`` and
    ``stepping``. Returns whether all results are finite.
    """
    read, write, take_step = _reading(codec), compiled_once(_write), stepping(step, kept)

    def combine(
        tiles: Array,
        block: int,
        length: int,
        messages: Array,
        weights: Array,
        total: np.float32,
        divides: bool,
        home: int,
        own: Array,
        base: Array,
        anchor: Array,
        state: Array,
        numbers: tuple[np.float32, ...],
        checks: bool,
        out: Array,
        keeps_own: bool,
        is_relative: bool,
    ) -> bool:
        room, is_finite = np.empty(4 * length, np.float32), True
        for index in range(len(tiles)):
            start, stop = tiles[index, 0], tiles[index, 1]
            count, mine = stop - start, own[start:stop]
            mean, other = room[:count], room[length : length + count]
            shift, lost = room[2 * length : 2 * length + count], room[3 * length :]
            for host in range(len(weights)):
                found, weight = other if host else mean, weights[host]
                if host == home and mine.size and not base.size:
                    for i in range(count):
                        found[i] = mine[i]
                else:
                    read(tiles[index], block, messages[host], base, found)
                if host == home and mine.size and base.size:
                    for i in range(count):
                        lost[i] = mine[i] - found[i]
                if host == 1:
                    for i in range(count):
                        shift[i] = (mean[i] - other[i]) * weight
                elif host > 1:
                    for i in range(count):
                        shift[i] += (mean[i] - other[i]) * weight
            if len(weights) > 1 and divides:
                for i in range(count):
                    mean[i] -= shift[i] / total
            elif len(weights) > 1:
                for i in range(count):
                    mean[i] -= shift[i] * total
            take_step(mean, anchor[start:stop], state[start:stop], numbers, checks)
            if mine.size and base.size:
                for i in range(count):
                    mean[i] += lost[i]
            is_finite &= write(mean, out[start:stop], keeps_own, is_relative)
        return is_finite

    return compiled_once(combine)


@cache
def applying(codec: Loops) -> Callable[..., bool]:
    """Keeps in ``unsent`` what the message ``sent`` has lost of ``values``, then applies a result.

    The decoded ``result`` is the next base, and goes to ``out`` as in ``_write``. Returns whether
    it is finite.
    """
    read, write = _reading(codec), compiled_once(_write)

    def apply(
        tiles: Array,
        block: int,
        length: int,
        sent: Array,
        values: Array,
        unsent: Array,
        result: Array,
        base: Array,
        out: Array,
        keeps_own: bool,
        is_relative: bool,
    ) -> bool:
        room, is_finite = np.empty(length, np.float32), True
        for index in range(len(tiles)):
            start, stop = tiles[index, 0], tiles[index, 1]
            found, own, left = room[: stop - start], values[start:stop], unsent[start:stop]
            if left.size:
                read(tiles[index], block, sent, base, found)
                for i in range(left.size):
                    left[i] = own[i] + left[i] - found[i]
            if result.size:
                read(tiles[index], block, result, base, found)
                old = base[start:stop]
                for i in range(old.size):
                    old[i] = found[i]
                is_finite &= write(found, out[start:stop], keeps_own, is_relative)
        return is_finite

    return compiled_once(apply)


@cache
def _reading(codec: Loops) -> Callable[..., None]:
    decode = compiled_once(codec.decode)

    def read(tile: Array, block: int, message: Array, base: Array, found: Array) -> None:
        start, stop, a, b, c, d = tile
        decode(message[a:b].view(np.float32), message[c:d], found, block)
        old = base[start:stop]
        for i in range(old.size):
            found[i] += old[i]

    return compiled_once(read)


def _write(result: Array, out: Array, keeps_own: bool, is_relative: bool) -> bool:
    """Writes the result, or how far it is from ``out``; returns whether it is finite.

    With ``keeps_own``, elements whose result is not finite stay as they are.
    """
    odd = False
    for i in range(result.size):
        odd |= result[i] - result[i] != 0
    if odd and keeps_own:
        for i in range(result.size):
            if result[i] - result[i] == 0:
                out[i] = result[i] - out[i] if is_relative else result[i]
    elif is_relative:
        for i in range(result.size):
            out[i] = result[i] - out[i]
    else:
        for i in range(result.size):
            out[i] = result[i]
    return not odd


@cache
def stepping(step: Step | None, kept: int) -> Callable[..., None]:
    """Applies a ``ScalarRule`` with up to two arrays; with ``checks``, only to finite means."""
    scalar: Any = step and compiled_once(step)

    def no_step(means: Array, anchor: Array, state: Array, numbers: Any, checks: bool) -> None:
        pass

    def of_one(means: Array, anchor: Array, state: Array, numbers: Any, checks: bool) -> None:
        for i in range(means.size):
            mean, old = means[i], anchor[i]
            (new,) = scalar(mean, old, *numbers)
            skips = checks & (mean - mean != 0)
            means[i] = mean if skips else new
            anchor[i] = old if skips else new

    def of_two(means: Array, anchor: Array, state: Array, numbers: Any, checks: bool) -> None:
        for i in range(means.size):
            mean, old, before = means[i], anchor[i], state[i]
            new, after = scalar(mean, old, before, *numbers)
            skips = checks & (mean - mean != 0)
            means[i] = mean if skips else new
            anchor[i] = old if skips else new
            state[i] = before if skips else after

    return compiled_once((no_step, of_one, of_two)[kept])
