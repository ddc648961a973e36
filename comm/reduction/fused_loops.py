"""The passes of a compressed mean as loops for numba, with the bits of numpy.

Each works on one tile after the other, which stays in the cache while the codec's loops and these
use it. So a pass reads and writes each array in memory once. A row of ``tiles`` has the start and
stop of a tile, and then its ``Scaled.places`` in the message. An empty array stands for one that
this round does not have. Inner loops select values instead of branching, to be vectorized.

The arithmetic is in float32. Arrays of bfloat16, which numba lacks, come as their bits in uint16.
``room`` has some rows of the length of a tile, for intermediate values.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import cache, partial
from typing import Any, NamedTuple

import numpy as np

from ..codecs.scaled import Loops
from ..compiled import compiled_once, use_wide_vectors
from ..contract import Array
from .mean_loop import Step

# Far below the rounding step of the largest float32, 2^104.
_MODERATE = np.float32(2.0**80)
_inner = partial(compiled_once, is_inner=True)


class Halves(NamedTuple):
    """Which arrays are bfloat16.

    Attributes:
        buffer: the ranks' buffers, the base, the anchor and results.
        values: those that a pass encodes or has encoded.
        decoded: the same values after decoding.
    """

    buffer: bool
    values: bool
    decoded: bool


def _widen(bits: Any) -> Any:
    return np.uint32(np.uint32(bits) << np.uint32(16)).view(np.float32)


def _narrow(value: Any) -> Any:
    """Rounds to nearest, ties to even. NaN stays NaN, since its payload comes from a bfloat16."""
    bits = np.float32(value).view(np.uint32)
    half = np.uint32(0x8000) if bits & np.uint32(0x1_0000) else np.uint32(0x7FFF)
    return np.uint16(np.uint32(bits + half) >> np.uint32(16))


def _same(value: Any) -> Any:
    return value


def _access(is_half: bool) -> tuple[Any, Any]:
    """The functions that turn an element of an array into float32, and back."""
    return _inner(_widen if is_half else _same), _inner(_narrow if is_half else _same)


@cache
def sending(codec: Loops, has_half_base: bool, has_half_values: bool) -> Callable[..., None]:
    """Encodes ``values + unsent - base``, and marks the tiles that numpy must encode again."""
    encode = _inner(codec.encode, codec.any_order)
    load, load_own = _access(has_half_base)[0], _access(has_half_values)[0]

    def send(
        tiles: Array,
        room: Array,
        block: int,
        message: Array,
        values: Array,
        base: Array,
        unsent: Array,
        doubtful: Array,
    ) -> None:
        use_wide_vectors()
        for index in range(len(tiles)):
            start, stop, a, b, c, d = tiles[index]
            moved, own = room[0, : stop - start], values[start:stop]
            old, left = base[start:stop], unsent[start:stop]
            if left.size:
                for i in range(own.size):
                    moved[i] = load_own(own[i]) + left[i] - load(old[i])
            elif old.size:
                for i in range(own.size):
                    moved[i] = load_own(own[i]) - load(old[i])
            else:
                for i in range(own.size):
                    moved[i] = load_own(own[i])
            doubtful[index] = encode(moved, message[a:b].view(np.float32), message[c:d], block)

    return compiled_once(send)


def has_moderate_scales(tiles: Array, message: Array) -> bool:
    """Whether no finite anchor overflows by these changes, so that a mean needs no check."""
    is_moderate = True
    for index in range(len(tiles)):
        scales = message[tiles[index, 2] : tiles[index, 3]].view(np.float32)
        for i in range(scales.size):
            is_moderate &= scales[i] < _MODERATE
    return is_moderate


@cache
def exchanging(
    codec: Loops, halves: Halves, step: Step, kept: int, hosts: int
) -> Callable[..., bool]:
    """The second pass of a direct round, whose base is the anchor.

    It decodes the messages of all hosts, which must pass ``has_moderate_scales``, and takes their
    mean and the outer step. To that it adds what message number ``home`` has lost of ``values``.
    The result replaces ``values`` as in ``writing``. It is all one loop, so that the arithmetic
    runs while the core waits for memory.
    """
    decode, take_step = _inner(codec.decode), _scalar(step, kept)
    (load, store), (load_own, store_own) = _access(halves.buffer), _access(halves.values)

    def exchange(
        tiles: Array,
        room: Array,
        block: int,
        messages: tuple[Array, ...],
        weights: tuple[np.float32, ...],
        total: np.float32,
        home: int,
        values: Array,
        anchor: Array,
        state: Array,
        numbers: tuple[np.float32, ...],
        keeps_own: bool,
        is_relative: bool,
    ) -> bool:
        use_wide_vectors()
        odd = False
        for index in range(len(tiles)):
            start, stop, a, b, c, d = tiles[index]
            for host in range(hosts):
                scales = messages[host][a:b].view(np.float32)
                decode(scales, messages[host][c:d], room[host, : stop - start], block)
            own, base, moments = values[start:stop], anchor[start:stop], state[start:stop]
            sent = room[home]
            for i in range(own.size):
                mine, old = load_own(own[i]), load(base[i])
                first = room[0, i] + old
                shift = (first - (room[1, i] + old)) * weights[1]
                for host in range(2, hosts):
                    shift += (first - (room[host, i] + old)) * weights[host]
                lost, before = mine - (sent[i] + old), moments[i] if kept == 2 else old
                new, after = take_step(first - shift / total, old, before, numbers)
                base[i] = store(new)
                if kept == 2:
                    moments[i] = after
                result = load_own(store_own(new + lost))
                is_odd = result - result != 0
                odd |= is_odd
                result = result - mine if is_relative else result
                own[i] = store_own(mine if is_odd & keeps_own else result)
        return not odd

    return compiled_once(exchange)


@cache
def combining(codec: Loops, halves: Halves, step: Step | None, kept: int) -> Callable[..., None]:
    """An owner's pass: decodes the hosts' messages, and writes their mean after the outer step.

    With ``own``, these values count instead of message number ``home``. ``total`` is the sum of the
    weights. The last arguments are those of ``stepping``.
    """
    read, take_step = (
        _reading(codec, halves.buffer, halves.decoded),
        stepping(step, kept, halves.buffer),
    )
    store, load_own = _access(halves.buffer)[1], _access(halves.values)[0]

    def combine(
        tiles: Array,
        room: Array,
        block: int,
        messages: Array,
        weights: Array,
        total: np.float32,
        home: int,
        own: Array,
        base: Array,
        out: Array,
        anchor: Array,
        state: Array,
        numbers: tuple[np.float32, ...],
        checks: bool,
    ) -> None:
        use_wide_vectors()
        for index in range(len(tiles)):
            start, stop = tiles[index, 0], tiles[index, 1]
            count, mine, result = stop - start, own[start:stop], out[start:stop]
            mean, other, shift = room[0, :count], room[1, :count], room[2, :count]
            for host in range(len(messages)):
                found, weight = other if host else mean, weights[host]
                if host == home and mine.size:
                    for i in range(count):
                        found[i] = load_own(mine[i])
                else:
                    read(tiles[index], block, messages[host], base, found)
                if host == 1:
                    for i in range(count):
                        shift[i] = (mean[i] - other[i]) * weight
                elif host > 1:
                    for i in range(count):
                        shift[i] += (mean[i] - other[i]) * weight
            if len(messages) > 1:
                for i in range(count):
                    mean[i] -= shift[i] / total
            take_step(mean, anchor[start:stop], state[start:stop], numbers, checks)
            for i in range(count):
                result[i] = store(mean[i])

    return compiled_once(combine)


@cache
def applying(codec: Loops, halves: Halves) -> Callable[..., bool]:
    """Keeps in ``unsent`` what the message ``sent`` has lost of ``values``, then applies a result.

    The decoded ``result`` is the next base, and goes to ``out`` as in ``writing``. Returns whether
    it is finite.
    """
    read_sent = _reading(codec, halves.buffer, halves.decoded)
    read, write = _reading(codec, halves.buffer, False), writing(False, halves.buffer)
    store, load_own = _access(halves.buffer)[1], _access(halves.values)[0]

    def apply(
        tiles: Array,
        room: Array,
        block: int,
        sent: Array,
        values: Array,
        unsent: Array,
        result: Array,
        base: Array,
        out: Array,
        keeps_own: bool,
        is_relative: bool,
    ) -> bool:
        use_wide_vectors()
        is_finite = True
        for index in range(len(tiles)):
            start, stop = tiles[index, 0], tiles[index, 1]
            found, own, left = room[0, : stop - start], values[start:stop], unsent[start:stop]
            if left.size:
                read_sent(tiles[index], block, sent, base, found)
                for i in range(left.size):
                    left[i] = load_own(own[i]) + left[i] - found[i]
            if result.size:
                read(tiles[index], block, result, base, found)
                old = base[start:stop]
                for i in range(old.size):
                    old[i] = store(found[i])
                is_finite &= write(found, out[start:stop], keeps_own, is_relative)
        return is_finite

    return compiled_once(apply)


@cache
def _reading(codec: Loops, has_half_base: bool, rounds: bool) -> Callable[..., None]:
    """Decodes a tile and adds the base; with ``rounds``, to the precision of bfloat16."""
    decode, (load, store) = _inner(codec.decode), _access(has_half_base)

    def read(tile: Array, block: int, message: Array, base: Array, found: Array) -> None:
        use_wide_vectors()
        start, stop, a, b, c, d = tile
        decode(message[a:b].view(np.float32), message[c:d], found, block)
        old = base[start:stop]
        for i in range(old.size):
            found[i] += load(old[i])
        if rounds:
            for i in range(found.size):
                found[i] = load(store(found[i]))

    return _inner(read)


@cache
def writing(has_half_result: bool, has_half_out: bool) -> Callable[..., bool]:
    """Writes a rounded result, or how far it is from ``out``; returns whether it is finite.

    With ``keeps_own``, elements whose result is not finite stay as they are.
    """
    load_result, (load, store) = _access(has_half_result)[0], _access(has_half_out)

    def write(results: Array, out: Array, keeps_own: bool, is_relative: bool) -> bool:
        use_wide_vectors()
        odd = False
        for i in range(results.size):
            result, mine = load(store(load_result(results[i]))), load(out[i])
            is_odd = result - result != 0
            odd |= is_odd
            result = result - mine if is_relative else result
            out[i] = store(mine if is_odd & keeps_own else result)
        return not odd

    return compiled_once(write)


@cache
def averaging(has_half_parts: bool, has_half_out: bool) -> Callable[..., None]:
    """The mean of a host's ranks, whose weights are all above 0; it compiles for their number."""
    load, store = _access(has_half_parts)[0], _access(has_half_out)[1]

    def average(
        parts: tuple[Array, ...], weights: Array, total: np.float32, out: Array, length: int
    ) -> None:
        use_wide_vectors()
        shift = np.empty(length, np.float32)
        for start in range(0, out.size, length):
            first, mean = parts[0][start : start + length], out[start : start + length]
            for rank in range(1, len(parts)):
                other, weight = parts[rank][start : start + length], weights[rank]
                for i in range(mean.size):
                    term = (load(first[i]) - load(other[i])) * weight
                    shift[i] = term if rank == 1 else shift[i] + term
            for i in range(mean.size):
                mean[i] = store(load(first[i]) - shift[i] / total)

    return compiled_once(average)


@cache
def checking(is_half: bool) -> Callable[[Array], bool]:
    """Whether all values are finite."""
    load = _access(is_half)[0]

    def check(values: Array) -> bool:
        use_wide_vectors()
        highest = np.int32(0)
        for i in range(values.size):
            bits = np.float32(load(values[i])).view(np.int32)
            highest = max(highest, np.int32(bits & 0x7F80_0000))
        return bool(highest < 0x7F80_0000)

    return compiled_once(check)


@cache
def adding() -> Callable[[Array, Array], None]:
    """``values += changes`` in bfloat16."""
    load, store = _access(True)

    def add(values: Array, changes: Array) -> None:
        use_wide_vectors()
        for i in range(values.size):
            values[i] = store(load(values[i]) + load(changes[i]))

    return compiled_once(add)


@cache
def stepping(step: Step | None, kept: int, is_half: bool) -> Callable[..., None]:
    """Applies a ``ScalarRule`` with up to two arrays; with ``checks``, only to finite means."""
    take_step: Any = step and _scalar(step, kept)
    load, store = _access(is_half)

    def no_step(means: Array, anchor: Array, state: Array, numbers: Any, checks: bool) -> None:
        pass

    def steps(means: Array, anchor: Array, state: Array, numbers: Any, checks: bool) -> None:
        use_wide_vectors()
        for i in range(means.size):
            mean, old = means[i], load(anchor[i])
            before = state[i] if kept == 2 else old
            new, after = take_step(mean, old, before, numbers)
            skips = checks & (mean - mean != 0)
            means[i], anchor[i] = mean if skips else new, store(old if skips else new)
            if kept == 2:
                state[i] = before if skips else after

    return compiled_once(steps if kept else no_step)


@cache
def _scalar(step: Step, kept: int) -> Step:
    """A rule's step for one or two arrays, as a function that returns anchor and state."""
    scalar = _inner(step)

    def of_one(mean: Any, old: Any, before: Any, numbers: Any) -> tuple[Any, ...]:
        return scalar(mean, old, *numbers)[0], before

    def of_two(mean: Any, old: Any, before: Any, numbers: Any) -> tuple[Any, ...]:
        return scalar(mean, old, before, *numbers)

    return _inner(of_one if kept == 1 else of_two)
