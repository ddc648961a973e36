"""``Fused``: the methods of ``Passes`` in a few passes of the kernels, on idle cores.

It serves float32 and bfloat16 with the codecs of ``scaled.py`` and the built-in outer steps. Its
messages and results have the bits of ``Passes``.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from functools import lru_cache
from itertools import pairwise
from typing import TYPE_CHECKING, Any

import numpy as np

from .. import native
from ..codecs import Codec, Compression, Scaled, Way
from ..communicator import Array
from ..dtypes import FLOATS, not_finite
from ..machine.cores import LEAST_VALUES, elementwise, in_threads
from ..topology import position_in
from .batches import Batch, offsets_of
from .kernel_arguments import built_in_rule, step_of, terms_of
from .one_host import Job

if TYPE_CHECKING:
    from ..native import _kernels


# A tile has the whole blocks among so many values. Threads divide the tiles, and numpy encodes a
# tile again if the kernel is not certain of its scales.
_TILE = 8192
_BFLOAT16, _FLOAT32 = FLOATS[1:3]


def scaled_codec(job: Job, codec: Codec, dtype: np.dtype[Any]) -> Scaled | None:
    """The codec of a mean that the kernels could take; the same on all ranks."""
    if job.op != "mean" or not job.spread or job.mix or dtype not in (_BFLOAT16, _FLOAT32):
        return None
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


class Fused:
    """One rank's arithmetic for the batches of one buffer; see ``Passes``."""

    def __init__(
        self,
        job: Job,
        compression: Compression,
        home: int,
        dtypes: Mapping[Way, np.dtype[Any]],
        updated: Sequence[slice],
    ) -> None:
        """``updated`` are the parts of the buffer that the arrays of the update have."""
        assert native.kernels is not None and isinstance(compression.codec, Scaled)
        self._kernels = native.kernels
        self._job = job
        self._compression = compression
        self._codec = compression.codec
        self._home = home
        self._dtypes = dtypes
        self._updated = updated
        self._rule = built_in_rule(job.update, dtypes["result"])
        self._were_finite = True

    @staticmethod
    def can_run(job: Job, compression: Compression, dtype: np.dtype[Any]) -> bool:
        """Whether there are kernels for the codec and the update."""
        if native.kernels is None or scaled_codec(job, compression.codec, dtype) is None:
            return False
        if job.update is None:
            return not compression.is_direct
        return built_in_rule(job.update, dtype) is not None

    def not_finite(self, values: Array) -> tuple[int, int]:
        if all(in_threads(lambda part: self._kernels.all_finite(values[part]), values.size)):
            return 0, 0
        return not_finite(values)

    def reduce(self, buffers: Sequence[Array], weights: Sequence[float]) -> Array:
        def average(out: Array, *values: Array) -> None:
            self._kernels.mean(terms_of(values, weights), None, ([out], False, False))

        mean = np.empty(buffers[0].size, self._dtypes["values"])
        elementwise(average, mean, *buffers)
        return mean

    def send(self, batch: Batch) -> None:
        assert batch.values is not None
        self._encode(batch, batch.values, "values", batch.messages[self._home])

    def combine(self, batch: Batch, weights: Mapping[int, float]) -> None:
        assert batch.result is not None
        if self._home in weights and self._compression.kept:
            batch.messages[self._home] = np.empty_like(batch.result)
            self.send(batch)
        result = np.empty(sum(batch.lengths), self._dtypes["result"])
        self._step(batch, weights, ([result], False, False))
        if self._home in batch.messages and "values" in self._compression.kept:
            self._apply(batch, batch.values, "values", batch.messages[self._home], None)
        self._encode(batch, result, "result", batch.result)
        self._apply(batch, result, "result", batch.result, batch.result)

    def apply(self, batch: Batch) -> None:
        self._apply(batch, batch.values, "values", batch.messages.get(self._home), batch.result)

    def exchange(self, batch: Batch, weights: Mapping[int, float]) -> None:
        self._were_finite &= self._step(batch, weights, self._targets(batch))

    def were_finite(self) -> bool:
        return self._were_finite

    def _encode(self, batch: Batch, values: Array, way: Way, message: Array) -> None:
        base = self._compression.base(batch.part)
        unsent = self._compression.unsent(batch.part, way)

        def send(tiles: _kernels.Batch) -> Array:
            is_certain = np.empty(len(tiles[1]), bool)
            self._kernels.send(tiles, values, unsent, message, is_certain)
            uncertain: Array = tiles[1][~is_certain]
            return uncertain

        for uncertain in self._in_threads(send, batch, way):
            for start, stop, scales, codes in uncertain.tolist():
                moved = values[start:stop].astype(np.float32)
                if unsent is not None:
                    moved += unsent[start:stop]
                if base is not None:
                    moved -= base[start:stop]
                self._encode_in_numpy(moved, message[scales:], message[codes:])

    def _encode_in_numpy(self, values: Array, scales: Array, codes: Array) -> None:
        """Writes the scales and the codes of a tile to the starts of these parts of a message."""
        message = np.empty(self._codec.encoded_bytes(values.size), np.uint8)
        self._codec.encode(values, message)
        _, split, _, end = self._codec.places(values.size, 0, values.size)
        scales[:split] = message[:split]
        codes[: end - split] = message[split:]

    def _step(self, batch: Batch, weights: Mapping[int, float], targets: _kernels.Targets) -> bool:
        """Writes the updated mean of the hosts; returns whether it is finite, if it must be."""
        terms = [*map(batch.messages.get, weights)], [*weights.values()], sum(weights.values())
        home = [*weights].index(self._home) if self._home in weights else -1
        step = step_of(self._rule, position_in(self._updated, batch.part))
        options = self._compression.is_direct, bool(self._job.finite)

        def combine(tiles: _kernels.Batch) -> bool:
            return self._kernels.combine(tiles, terms, home, batch.values, step, *options, targets)

        return all(self._in_threads(combine, batch, "values"))

    def _apply(
        self, batch: Batch, values: Array | None, way: Way, sent: Array | None, result: Array | None
    ) -> None:
        """Keeps what the message ``sent`` has lost of the values, and takes a result's message."""
        unsent = None if sent is None else self._compression.unsent(batch.part, way)
        targets = self._targets(batch)

        def apply(tiles: _kernels.Batch) -> bool:
            return self._kernels.apply(tiles, sent, values, unsent, result, targets)

        self._were_finite &= all(self._in_threads(apply, batch, way))

    def _targets(self, batch: Batch) -> _kernels.Targets:
        return batch.buffers, bool(self._job.finite), self._compression.is_relative

    def _in_threads[T](
        self, work: Callable[[_kernels.Batch], T], batch: Batch, way: Way
    ) -> list[T]:
        """Divides the tiles of a batch among threads."""
        assert self._codec.loops is not None
        codec = self._codec.loops, self._codec.block
        length = self._codec.block * max(1, _TILE // self._codec.block)
        tiles = _tiles(self._codec, batch.lengths, length)
        base = self._compression.base(batch.part)
        options = sum(batch.lengths), base, self._dtypes[way] == _BFLOAT16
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
