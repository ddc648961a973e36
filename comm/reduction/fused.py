"""``Fused``: the arithmetic of a compressed mean in three compiled passes, on idle cores.

It serves float32 with the codecs of ``scaled.py``: gradients, and changes of parameters with or
without error feedback. Its messages and results have the bits that these codecs give in numpy, so
each rank decides for itself when to compile them.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import lru_cache, partial
from itertools import pairwise
from typing import Any

import numpy as np

from ..codecs import Changes, Scaled, Way, is_direct
from ..compiled import is_ready
from ..contract import Array, HasRule, ScalarRule
from ..cores import LEAST_VALUES, in_threads
from ..dtypes import is_power_of_two
from . import fused_loops as loops
from .one_host import Job
from .transfers import Batch, offsets_of

# Shorter tiles take more calls, and longer ones leave the cache.
_TILE = 4096
_NONE, _NO_MESSAGE = np.empty(0, np.float32), np.empty(0, np.uint8)


def scaled_codec(job: Job, dtype: np.dtype[Any]) -> Scaled | None:
    """The codec of a mean that compiled passes could take; the same on all ranks."""
    if job.op != "mean" or not job.spread or job.mix or dtype != np.float32:
        return None
    codec = getattr(job.codec, "codec", None) if hasattr(job.codec, "changes") else job.codec
    return codec if isinstance(codec, Scaled) and codec.loops is not None else None


def apply_update(update: Callable[[slice, Array], object], part: slice, mean: Array) -> None:
    """As ``update(part, mean)``, with the loop of the second pass once that is compiled."""
    rule = update.rule if isinstance(update, HasRule) and mean.dtype == np.float32 else None
    if rule is not None and len(rule.kept) <= 2:
        rehearse = partial(_step, _without_arrays(rule), part, _NONE)
        if is_ready((_step, rule.step), mean.size, rehearse):
            _step(rule, part, mean)
            return
    update(part, mean)


def _step(rule: ScalarRule, part: slice, mean: Array) -> None:
    kept, numbers = [it[part] for it in rule.kept], tuple(map(np.float32, rule.numbers))
    loops.stepping(rule.step, len(kept))(mean, *[*kept, _NONE][:2], numbers, False)


def _without_arrays(rule: ScalarRule) -> ScalarRule:
    """The rule with a single number of its own in each array."""
    return ScalarRule(rule.step, [np.zeros(1, np.float32) for _ in rule.kept], rule.numbers)


def _rehearse(codec: Scaled, rule: ScalarRule | None) -> None:
    """Takes all passes for a single number."""
    fused, batch = Fused(Job("mean", [1.0], codec=codec), codec, rule), Batch(slice(0, 1), (1,))
    values = np.zeros(1, np.float32)
    message = fused.encoded(values, batch, "values")
    fused.combine(
        batch, [message], [1], home=0, own=values, kept_start=0, out=values, in_place=True
    )
    fused.apply(batch, None, "values", message, values)


class Fused:
    """The passes of one rank in one mean. Arrays are those of a batch.

    Where ``in_place`` is true, ``out`` is the buffer itself, which keeps its values where results
    must be finite and are not. Results are then returned as whether all were finite.
    """

    def __init__(self, job: Job, codec: Scaled, rule: ScalarRule | None) -> None:
        assert codec.loops is not None
        self._job, self._codec, self._loops, self._rule = job, codec, codec.loops, rule
        self._length = codec.block * max(1, _TILE // codec.block)

    @classmethod
    def of(cls, job: Job, codec: Scaled | None, count: int) -> Fused | None:
        """None if the update has no formula, and until the passes are compiled."""
        if codec is None or count < LEAST_VALUES:
            return None
        rule = job.update.rule if isinstance(job.update, HasRule) else None
        if job.update is not None and (rule is None or len(rule.kept) > 2):
            return None
        rehearse = partial(_rehearse, codec, rule and _without_arrays(rule))
        use = codec.loops, rule and rule.step
        return cls(job, codec, rule) if is_ready(use, count, rehearse) else None

    def encoded(self, values: Array, batch: Batch, way: Way) -> Array:
        """The message for these values. It changes no state: ranks may not have agreed yet."""
        (base, kept), tiles = self._changes(batch), self._tiles(batch)
        unsent, send = kept.get(way, _NONE), loops.sending(self._loops)
        message = np.zeros(offsets_of(self._codec, batch.lengths)[-1], np.uint8)
        doubtful, sizes = np.empty(len(tiles), bool), (self._codec.block, self._length)
        self._run(
            lambda rows: send(tiles[rows], *sizes, message, values, base, unsent, doubtful[rows]),
            tiles,
        )
        for start, stop, a, b, c, d in tiles[doubtful]:
            moved = values[start:stop] + unsent[start:stop] if unsent.size else values[start:stop]
            again = np.empty(b - a + d - c, np.uint8)
            self._codec.encode(moved - base[start:stop] if base.size else moved, again)
            message[a:b], message[c:d] = again[: b - a], again[b - a :]
        return message

    def combine(
        self,
        batch: Batch,
        messages: Sequence[Array | None],
        weights: Sequence[float],
        *,
        home: int,
        own: Array | None,
        kept_start: int,
        out: Array,
        in_place: bool,
    ) -> bool:
        """Writes the mean of the hosts after the update.

        Args:
            messages, weights: those of the hosts with a weight; None for exact values in ``own``.
            home, own: this host's position among them, and its values; None without a weight.
            kept_start: the position of the batch in the arrays of the update's rule.
        """
        rule, tiles, total = self._rule, self._tiles(batch), sum(weights)
        # Rows are aligned for the scales.
        rows = np.empty((len(messages), -(-int(tiles[-1, -1]) // 4) * 4), np.uint8)
        for row, message in zip(rows, messages, strict=True):
            if message is not None:
                row[: message.size] = message
        kept = [it[kept_start : kept_start + out.size] for it in (rule.kept if rule else ())]
        divides = not is_power_of_two(total)
        needs_own = own is not None and (is_direct(self._job.codec) or messages[home] is None)
        arguments = (
            *(self._codec.block, self._length, rows, np.array(weights, np.float32)),
            *(np.float32(total if divides else 1 / total), divides),
            *(home, own if needs_own else _NONE, self._changes(batch).base),
            *[*kept, _NONE, _NONE][:2],
            *(tuple(map(np.float32, rule.numbers if rule else ())), bool(self._job.finite)),
            *self._writing(out, in_place),
        )
        combine = loops.combining(self._loops, rule.step if rule else None, len(kept))
        return all(self._run(lambda rows: combine(tiles[rows], *arguments), tiles))

    def apply(
        self,
        batch: Batch,
        sent: tuple[Array, Array] | None,
        way: Way,
        result: Array = _NO_MESSAGE,
        out: Array = _NONE,
        *,
        in_place: bool = False,
    ) -> bool:
        """Keeps what a message has lost, and decodes the message of a result if there is one.

        Args:
            sent: the values and the message of ``encoded`` for this way; None if there was none.
        """
        (base, kept), tiles = self._changes(batch), self._tiles(batch)
        values, message = sent or (_NONE, _NO_MESSAGE)
        unsent = kept.get(way, _NONE) if sent else _NONE
        if not unsent.size and not result.size:
            return True
        arguments = (
            *(self._codec.block, self._length, message, values, unsent, result, base),
            *self._writing(out, in_place),
        )
        apply = loops.applying(self._loops)
        return all(self._run(lambda rows: apply(tiles[rows], *arguments), tiles))

    def _writing(self, out: Array, in_place: bool) -> tuple[Array, bool, bool]:
        return out, in_place and bool(self._job.finite), in_place and self._job.is_relative

    def _changes(self, batch: Batch) -> Changes:
        changes = getattr(self._job.codec, "changes", None)
        return Changes(_NONE, {}) if changes is None else changes(batch.part)

    def _tiles(self, batch: Batch) -> Array:
        return _tiles(self._codec, batch.lengths, self._length)

    def _run(self, work: Callable[[slice], Any], tiles: Array) -> list[Any]:
        return in_threads(work, len(tiles), least=max(1, LEAST_VALUES // self._length))


@lru_cache(maxsize=256)
def _tiles(codec: Scaled, lengths: tuple[int, ...], length: int) -> Array:
    """The tiles of a batch with chunks of these lengths, as ``fused_loops.py`` describes them."""
    found, first = [], 0
    for count, offset in zip(lengths, offsets_of(codec, lengths), strict=False):
        for start, stop in pairwise([*range(0, count, length), count]):
            places = (offset + it for it in codec.places(count, start, stop))
            found.append((first + start, first + stop, *places))
        first += count
    return np.array(found, np.int64).reshape(-1, 6)
