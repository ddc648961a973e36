"""Makes workers equal with the bytes of about two rounds, instead of those of the exact model.

Hosts send how far they are from the parameters of the last round, in at least 4 bits. Nothing that
compressed rounds keep changes, so what is rounded away here is not sent later.

A Nesterov step leaves the model ahead of the workers' mean, at a point that is good to continue
from, but has a higher loss. Local steps soon repair that. If there were none yet, a flush takes the
extrapolation back, and adds that progress to the momentum.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from functools import partial

import numpy as np

from localsgd.arrays import Arena
from localsgd.auto.setting import CODECS
from localsgd.comm.contract import Array, Communicator
from localsgd.engine.compressed_rounds import Compression
from localsgd.engine.engine import Engine
from localsgd.engine.rounds import Due
from localsgd.engine.stream import Stream
from localsgd.outer import ANCHOR

_MOMENTUM = "momentum_buffer"


def flush_fragment(
    engine: Engine,
    stream: Stream,
    arenas: Sequence[Arena],
    due: Due,
    *,
    bits: int,
    momentum: float,
    is_direct: bool,
) -> None:
    """Sets a fragment, whose round must have arrived, to about its weighted mean. Collective.

    Args:
        momentum: that of the outer step whose extrapolation to take back; 0 for none.
        is_direct: whether its rounds are, so that every host has the whole anchor and momentum.
    """
    comm, fragment, kept = engine.counting.comm, stream.fragment, stream.group.kept
    fragment.take(arenas)
    parts = fragment.parts
    source, name = ("outer", ANCHOR) if is_direct else ("compression", "agreed")
    codecs = [
        Compression(
            CODECS[bits], {"agreed": of[name].copy()}, comm.held(it.flat.size), comm.rank, 0
        )
        for it, of in zip(parts, kept[source].arrays, strict=True)
    ]
    outer = kept["outer"].arrays if momentum else []
    updates = [
        partial(_retract, of[_MOMENTUM], momentum, _start(comm, part.flat.size, held=is_direct))
        for part, of in zip(parts, outer, strict=False)
    ]
    weight = engine.counting.weight(due.fragment or 0)
    if weight is not None and not any(comm.collect_ranks(weight > 0, label=due.label())):
        weight = None
    engine.rounds.average(comm, parts, weight, due.label(), codecs=codecs, updates=updates)
    for of in outer:
        _postpone(of, momentum)
    fragment.give(arenas)


def _start(comm: Communicator, count: int, *, held: bool) -> int:
    """What to subtract from a position in this rank's shard, for that in its outer arrays."""
    parts = comm.held(count)[: comm.topology.host_of[comm.rank]] if held else ()
    return int(comm.shard(count).start - sum(part.stop - part.start for part in parts))


def _retract(buffer: Array, momentum: float, start: int, part: slice, mean: Array) -> None:
    mean += (momentum * buffer[part.start - start : part.stop - start]).astype(mean.dtype)


def _postpone(arrays: Mapping[str, Array], momentum: float) -> None:
    """Moves the anchor back, too, and lets the next outer steps make up for that.

    Together they move it by ``momentum² / (1 - momentum)`` times the buffer.
    """
    anchor, buffer = arrays[ANCHOR], arrays[_MOMENTUM]
    np.add(anchor, momentum * buffer, out=anchor, casting="unsafe")
    buffer /= momentum
