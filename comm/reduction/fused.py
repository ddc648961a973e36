"""``Fused``: the arithmetic of a compressed mean in a few passes of the kernels, on idle cores.

It serves float32 and bfloat16 with the codecs of ``scaled.py``: gradients, and changes of
parameters with or without error feedback. Its messages and results have the bits that these codecs
give in numpy.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import lru_cache
from itertools import pairwise
from typing import TYPE_CHECKING, Any, NamedTuple

import numpy as np

from .. import native
from ..codecs import Codec, PlacedCodec, Scaled, Way, is_direct
from ..communicator import Array, ScalarRule
from ..dtypes import FLOATS
from ..machine.cores import LEAST_VALUES, elementwise, in_threads
from .kernel_arguments import built_in_rule, step_of, terms_of
from .one_host import Job
from .transfers import Batch, offsets_of

if TYPE_CHECKING:
    from ..native import _kernels


# A tile has the whole blocks among so many values. Threads divide the tiles, and numpy encodes a
# tile again if the kernel is not certain of its scales.
_TILE = 8192
_BFLOAT16, _FLOAT32 = FLOATS[1:3]


def scaled_codec(job: Job, dtype: np.dtype[Any]) -> Scaled | None:
    """The codec of a mean that the kernels could take; the same on all ranks."""
    if job.op != "mean" or not job.spread or job.mix or dtype not in (_BFLOAT16, _FLOAT32):
        return None
    codec = getattr(job.codec, "codec", None) if hasattr(job.codec, "changes") else job.codec
    return codec if isinstance(codec, Scaled) and codec.loops is not None else None


def add(values: Array, changes: Array) -> None:
    """``values += changes`` for shape ``(n,)``, which numpy does not vectorize in bfloat16."""
    is_half = values.dtype == changes.dtype == _BFLOAT16
    if native.kernels and is_half and values.flags.c_contiguous and changes.flags.c_contiguous:
        elementwise(native.kernels.add_bfloat16, values, changes)
    else:
        elementwise(np.add, values, changes, values)


def apply_update(update: Callable[[slice, Array], object], part: slice, mean: Array) -> None:
    """As ``update(part, mean)`` for an update whose arrays begin with the buffer."""
    rule = built_in_rule(update, mean.dtype)
    if native.kernels and rule is not None and mean.flags.c_contiguous:
        native.kernels.mean(([mean], [1.0], 1.0), step_of(rule, part), ([mean], False, False))
    else:
        update(part, mean)


class Received(NamedTuple):
    """What a rank has of a batch from the hosts with a weight.

    Attributes:
        messages: that of each host; None for exact values in ``own``.
        home, own: this host's position among them, and its values; -1 and None without a weight.
    """

    messages: Sequence[Array | None]
    weights: Sequence[float]
    home: int
    own: Array | None


class Fused:
    """The passes of one rank in one mean. Arrays are those of a batch.

    ``parts`` are the buffers of this host's ranks, which keep their values where results must be
    finite and are not. Methods that write them return whether all results were finite, if they must
    be. ``kept_start`` is the position of the batch in the arrays of the update's rule.
    """

    def __init__(
        self,
        kernels: _kernels.Kernels,
        job: Job,
        codec: Scaled,
        dtype: np.dtype[Any],
        rule: ScalarRule | None,
    ) -> None:
        self._kernels = kernels
        self._job = job
        self._codec = codec
        self._dtype = dtype
        self._rule = rule
        # The values of hosts are not rounded before an update.
        self._dtype_of: dict[Way, np.dtype[Any]] = {
            "values": dtype if rule is None else _FLOAT32,
            "result": dtype,
        }

    @classmethod
    def of(cls, job: Job, dtype: np.dtype[Any]) -> Fused | None:
        """None without kernels for the codec and the update."""
        codec = scaled_codec(job, dtype)
        if native.kernels is None or codec is None:
            return None
        rule = built_in_rule(job.update, dtype)
        if rule is None and (job.update is not None or is_direct(job.codec)):
            return None
        return cls(native.kernels, job, codec, dtype, rule)

    def is_finite(self, buffer: Array) -> bool:
        return all(in_threads(lambda part: self._kernels.all_finite(buffer[part]), buffer.size))

    def mean_of(self, parts: Sequence[Array], weights: Sequence[float]) -> Array:
        """The values of this host, without a copy if it has one rank."""
        if len(parts) == 1:
            return parts[0]

        def average(out: Array, *values: Array) -> None:
            self._kernels.mean(terms_of(values, weights), None, ([out], False, False))

        mean = np.empty(parts[0].size, self._dtype_of["values"])
        elementwise(average, mean, *parts)
        return mean

    def encoded(self, values: Array, batch: Batch, way: Way, message: Array) -> Array:
        """Fills and returns the message. It changes no state: ranks may not have agreed yet."""
        base, unsent = self._changes(batch, way)

        def send(tiles: _kernels.Batch) -> Array:
            is_certain = np.empty(len(tiles[1]), bool)
            self._kernels.send(tiles, values, unsent, message, is_certain)
            uncertain: Array = tiles[1][~is_certain]
            return uncertain

        for uncertain in self._in_threads(send, batch, way, base):
            for start, stop, scales, codes in uncertain.tolist():
                moved = values[start:stop].astype(np.float32)
                if unsent is not None:
                    moved += unsent[start:stop]
                if base is not None:
                    moved -= base[start:stop]
                self._encode_in_numpy(moved, message[scales:], message[codes:])
        return message

    def exchange(
        self, batch: Batch, received: Received, kept_start: int, parts: Sequence[Array]
    ) -> bool:
        """Completes a direct round."""
        return self._combine(batch, received, kept_start, self._targets(parts))

    def combine(self, batch: Batch, received: Received, kept_start: int) -> Array:
        """For an owner: the mean of the hosts after the update."""
        result = np.empty(sum(batch.lengths), self._dtype)
        self._combine(batch, received, kept_start, ([result], False, False))
        return result

    def apply(
        self,
        batch: Batch,
        sent: tuple[Array, Array] | None,
        way: Way,
        result: Array | None = None,
        parts: Sequence[Array] = (),
    ) -> bool:
        """Keeps what a message has lost, and decodes the message of a result if there is one.

        Args:
            sent: the values and the message of ``encoded`` for this way; None if there was none.
        """
        base, unsent = self._changes(batch, way)
        values, message = sent or (None, None)
        if sent is None:
            unsent = None
        if unsent is None and result is None:
            return True

        def apply(tiles: _kernels.Batch) -> bool:
            return self._kernels.apply(tiles, message, values, unsent, result, self._targets(parts))

        return all(self._in_threads(apply, batch, way, base))

    def _combine(
        self, batch: Batch, received: Received, kept_start: int, targets: _kernels.Targets
    ) -> bool:
        messages, weights, home, own = received
        terms = messages, weights, sum(weights)
        step = step_of(self._rule, slice(kept_start, kept_start + sum(batch.lengths)))
        direct = is_direct(self._job.codec)
        checks = bool(self._job.finite)

        def combine(tiles: _kernels.Batch) -> bool:
            return self._kernels.combine(tiles, terms, home, own, step, direct, checks, targets)

        base, _ = self._changes(batch, "values")
        return all(self._in_threads(combine, batch, "values", base))

    def _encode_in_numpy(self, values: Array, scales: Array, codes: Array) -> None:
        """Writes the scales and the codes of a tile to the starts of these parts of a message."""
        message = np.empty(self._codec.encoded_bytes(values.size), np.uint8)
        self._codec.encode(values, message)
        _, split, _, end = self._codec.places(values.size, 0, values.size)
        scales[:split] = message[:split]
        codes[: end - split] = message[split:]

    def _targets(self, parts: Sequence[Array]) -> _kernels.Targets:
        return parts, bool(self._job.finite), self._job.is_relative

    def _changes(self, batch: Batch, way: Way) -> tuple[Array | None, Array | None]:
        """The base and the unsent values, if the codec has them."""
        codec: Codec | PlacedCodec | None = self._job.codec
        if codec is None or not hasattr(codec, "changes"):
            return None, None
        base, unsent = codec.changes(batch.part)
        return base, unsent.get(way)

    def _in_threads[T](
        self, work: Callable[[_kernels.Batch], T], batch: Batch, way: Way, base: Array | None
    ) -> list[T]:
        """Divides the tiles of a batch among threads."""
        assert self._codec.loops is not None
        codec = self._codec.loops, self._codec.block
        length = self._codec.block * max(1, _TILE // self._codec.block)
        tiles = _tiles(self._codec, batch.lengths, length)
        options = sum(batch.lengths), base, self._dtype_of[way] == _BFLOAT16
        return in_threads(
            lambda rows: work((codec, tiles[rows], *options)),
            len(tiles),
            least=max(1, LEAST_VALUES // length),
        )


@lru_cache(maxsize=256)
def _tiles(codec: Scaled, lengths: tuple[int, ...], length: int) -> Array:
    """For each tile of a batch: its start and stop, and the first bytes of its scales and codes."""
    rows = []
    first = 0
    for count, offset in zip(lengths, offsets_of(codec, lengths), strict=False):
        for start, stop in pairwise([*range(0, count, length), count]):
            scales, _, codes, _ = codec.places(count, start, stop)
            rows.append((first + start, first + stop, offset + scales, offset + codes))
        first += count
    return np.array(rows, np.int64).reshape(-1, 4)
