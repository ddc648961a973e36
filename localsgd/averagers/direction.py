"""``DirectionalAverager``: averages directions and lengths of the workers' changes separately.

Source: Decoupled DiLoCo (arXiv 2604.21428), radial-directional averaging. Each worker's changes can
be compressed before that, as in Streaming DiLoCo (arXiv 2501.18512).
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence

import numpy as np

from localsgd.arrays import Arena, FlatArrays
from localsgd.averagers.merging import (
    Messages,
    MovesAverager,
    checked_codec,
    require_carried,
)
from localsgd.checks import agreed_among, as_plain
from localsgd.comm import Codec
from localsgd.comm.communicator import Array, Communicator
from localsgd.comm.groups.conversion import CommLike
from localsgd.core.guard import RAISING, Guard
from localsgd.core.options.merges import Merged
from localsgd.core.schedules import Schedule
from localsgd.outer import OuterOptimizer
from localsgd.store import Keep


class DirectionalAverager(MovesAverager):
    """Averages the changes of the workers, v = anchor - params, tensor by tensor:

        v = (Σ w |v| / Σ w) · φ(Σ w φ(v) / Σ w)        φ(x) = x / |x|,  φ(0) = 0

    If M changes of length R are orthogonal, their plain mean has the length R / sqrt(M), but this
    one has R. If the directions cancel to 0, and for tensors named in ``plain``, the weighted mean
    is used.

    A round sends as much as a mean, and a norm for every tensor. With a codec, every worker sends
    its message to every other, also on the same host, and v is the decoded message; lost values are
    sent later.

    Attributes:
        plain, codec: as given.
    """

    def __init__(
        self,
        schedule: Schedule,
        comm: CommLike | None = None,
        *,
        plain: Sequence[str] = (),
        outer: OuterOptimizer | None = None,
        compress: Codec | None = None,
        guard: Guard | None = RAISING,
    ) -> None:
        """Collective, with errors as in ``ModelAverager``; everything must be equal on all ranks.

        Args:
            schedule, comm: as in ``ModelAverager``.
            plain: the parameters that use the weighted mean; embeddings in the paper.
            outer: the outer optimizer, which gets v as its delta; None subtracts v from the anchor.
            compress: how each worker's changes are compressed; None sends them uncompressed.
            guard: as in ``ModelAverager``; it checks before a round.
        """
        comm = self._workers_of(comm)

        def prepare() -> tuple[str, ...]:
            if compress is not None:
                checked_codec(compress)
            return tuple(map(as_plain, plain))

        self.plain = agreed_among(
            comm,
            "plain parameters and codecs",
            prepare,
            lambda made: [repr(made), str(compress and compress.name)],
            by_part=True,
        )
        self.codec = compress
        super().__init__(schedule, comm, "directions", outer=outer, guard=guard)

    def check_parameters(self, arenas: Sequence[Arena]) -> None:
        unknown = set(self.plain).difference(*(arena.names for arena in arenas))
        if unknown:
            raise ValueError(f"plain must name parameters, got unknown names {sorted(unknown)}")
        require_carried(self.comm, self.codec, arenas)

    def keeps(self) -> dict[str, Keep]:
        return {} if self.codec is None else {"unsent": Keep(copied=False)}

    def merge(
        self,
        index: int,
        arena: FlatArrays,
        kept: Mapping[str, Array],
        group: Communicator,
        weight: float | None,
        label: str,
    ) -> Merged:
        moved = kept["anchor"] - arena.flat
        if self.codec is not None:
            moved += kept["unsent"]
            place = (group.rank, self.last_round, index)
            messages = Messages(self.codec, moved, group, weight, label, place)
            room = np.empty_like(moved)
            moved -= messages.own(room)
            # A worker that contributes nothing keeps its unsent changes; its new ones do not count.
            later = {} if weight == 0 else {"unsent": moved}
            return self._merged_messages(arena, messages, room, group), later
        tensors = self._tensors(arena, moved)
        norms = _norms(tensors)
        _divide(tensors, norms)
        group.allreduce(moved, "mean", weight=weight, label=label)
        if norms.size:
            group.allreduce(norms, "mean", weight=weight, label=f"norms of {label}")

        def mean() -> Array:
            own: Array = kept["anchor"] - arena.flat
            group.allreduce(own, "mean", weight=weight, label=f"plain {label}")
            return own

        self._lengthen(arena, moved, norms, mean, group)
        return moved, {}

    def _merged_messages(
        self, arena: FlatArrays, messages: Messages, room: Array, group: Communicator
    ) -> Array:
        """``room`` has this worker's decoded message, and is overwritten."""
        # Use the norms from the workers that sent them: sums depend on a machine's vector
        # instructions.
        norms_of_all = group.gather(_norms(self._tensors(arena, room)))
        merged, norms = np.zeros_like(room), np.zeros_like(norms_of_all[0])
        total = sum(messages.weights)
        for (share, sent), lengths in zip(messages.decoded(room), norms_of_all, strict=True):
            _divide(self._tensors(arena, sent), lengths)
            sent *= sent.dtype.type(share)
            merged += sent
            norms += share * lengths

        def mean() -> Array:
            found = np.zeros_like(merged)
            for share, sent in messages.decoded(room):
                sent *= sent.dtype.type(share)
                found += sent
            found /= found.dtype.type(total)
            return found

        merged /= merged.dtype.type(total)
        self._lengthen(arena, merged, norms / total, mean, group)
        return merged

    def _tensors(self, arena: FlatArrays, flat: Array) -> dict[str, Array]:
        """The tensors of a buffer that are not in ``plain``, by name."""
        views = arena.layout.views(flat)
        return {n: view.reshape(-1) for n, view in views.items() if n not in self.plain}

    def _lengthen(
        self,
        arena: FlatArrays,
        merged: Array,
        norms: Array,
        mean: Callable[[], Array],
        group: Communicator,
    ) -> None:
        """Multiplies mean directions by their lengths, in place; canceled ones become the mean."""
        tensors = self._tensors(arena, merged)
        if not tensors:
            return
        lengths = _norms(tensors)
        group.broadcast(lengths, 0)
        means: Mapping[str, Array] | None = None
        for (name, tensor), norm, length in zip(tensors.items(), norms, lengths, strict=True):
            if length:
                tensor *= tensor.dtype.type(norm / length)
            elif norm:
                means = means or self._tensors(arena, mean())
                tensor[...] = means[name]


def _divide(tensors: Mapping[str, Array], norms: Array) -> None:
    """Divides every tensor by its norm, in place."""
    for tensor, norm in zip(tensors.values(), norms, strict=True):
        if norm:
            tensor /= tensor.dtype.type(norm)


def _norms(tensors: Mapping[str, Array]) -> Array:
    """The Euclidean norms, computed in float64, shape ``(tensors,)``."""
    squares = [np.square(tensor, dtype=np.float64).sum() for tensor in tensors.values()]
    return np.sqrt(np.array(squares, np.float64))
