"""``PersistenceWatch``: finds gradients that 2 bits would keep from converging.

2-bit quantization is biased. That is harmless while hosts' gradients differ by noise. But with
whole batches and unlike data they differ in the same way in every step, also at the solution, so
their errors never cancel. Every rank gets the messages of all hosts, so it can see that in a sample
of their codes, without waiting for a device.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from weakref import WeakKeyDictionary, WeakSet

import numpy as np

from localsgd.comm.codecs.levels import Levels
from localsgd.comm.communicator import Array, Communicator
from localsgd.comm.groups.relay import Piece
from localsgd.core.options.gradient_pieces import Layout

_CODEC = Levels(2)
# The sample of a piece: so many tiles, and of each so many rows and bytes.
_TILES = 4
_ROWS = 8
_BYTES = 16

_WATCHES: WeakKeyDictionary[Communicator, WeakSet[PersistenceWatch]] = WeakKeyDictionary()


class PersistenceWatch:
    """Compares the differences between the hosts' gradients in two successive steps."""

    def __init__(self, comm: Communicator, sampled_step: Callable[[], int | None]) -> None:
        """``sampled_step`` returns the current step if it is one to sample; in any thread."""
        self.sampled_step = sampled_step
        self._samples: dict[int, list[Array]] = {}
        _WATCHES.setdefault(comm, WeakSet()).add(self)

    def record(self, step: int, differences: Array) -> None:
        self._samples.setdefault(step, []).append(differences)

    def products(self, step: int) -> list[float]:
        """``[<a, b>, <a, a>, <b, b>]`` of this step's sample and the one before; forgets all."""
        samples = self._samples
        self._samples = {}
        before, now = (np.concatenate(samples.get(each, [[]])) for each in (step - 1, step))
        if before.shape != now.shape:
            return [0.0, 0.0, 0.0]
        return [float(before @ now), float(before @ before), float(now @ now)]


def watched(
    piece: Piece, comm: Communicator, codec: Levels, layout: Layout, hosts: Sequence[int]
) -> Piece:
    """The piece; in a step that a watch of these ranks samples, one that shows it the messages."""
    for watch in _WATCHES.get(comm, ()) if codec == _CODEC else ():
        if (step := watch.sampled_step()) is not None:
            piece = _SampledPiece(piece, layout, hosts, watch, step)
    return piece


@dataclass
class _SampledPiece:
    piece: Piece
    layout: Layout
    hosts: Sequence[int]
    watch: PersistenceWatch
    step: int

    @property
    def nbytes(self) -> int:
        return self.piece.nbytes

    def write(self, message: Array) -> None:
        self.piece.write(message)

    def read(self, messages: Array) -> None:
        for stack in self.layout.stacks:
            if stack.shape:
                records = messages[:, stack.place].reshape(len(messages), len(stack.tiles), -1)
                levels = _sampled_levels(records[:, :_TILES], *stack.shape)
                self.watch.record(self.step, np.diff(levels[self.hosts], axis=0).ravel())
        self.piece.read(messages)


def _sampled_levels(records: Array, height: int, width: int) -> Array:
    """Of records with shape ``(hosts, tiles, bytes)``; the first axis stays."""
    factors, _, codes = _CODEC.fields(records, height, width)
    rows = slice(None, None, -(-height // _ROWS))
    has_zero_level = factors[..., 1::2][..., rows] >> 7
    middles = np.take(_CODEC.tops, has_zero_level) / 2
    lowest_codes = codes.reshape(*codes.shape[:2], height, -1)[..., rows, :_BYTES] & 3
    levels: Array = lowest_codes - middles[..., None]
    return levels
