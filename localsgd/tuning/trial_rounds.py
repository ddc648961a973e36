"""The arguments of a compressed round without a model, to time it."""

from __future__ import annotations

from typing import Any

import numpy as np

from localsgd.averagers.streaming.direct_rounds import Exchange
from localsgd.comm.codecs import Codec, PlacedCodec
from localsgd.comm.communicator import Array, Communicator, Update
from localsgd.comm.dtypes import work_dtype
from localsgd.core.options.compressed_rounds import Compression
from localsgd.core.options.outer_steps import InParts
from localsgd.outer import ANCHOR, Anchor, OuterOptimizer


def trial_round(
    comm: Communicator,
    count: int,
    dtype: np.dtype[Any],
    codec: Codec,
    outer: OuterOptimizer | None,
    *,
    is_direct: bool,
    is_divided: bool = False,
) -> tuple[PlacedCodec, Update | None]:
    """The codec and the update of a mean of ``count`` values, from zeros. Not collective."""
    held, wide = comm.held(count), work_dtype(dtype)

    def zeros(kind: np.dtype[Any]) -> Array:
        return np.zeros(sum(part.stop - part.start for part in held), kind)

    arrays = {ANCHOR: zeros(dtype), **{key: zeros(wide) for key in (outer.kept if outer else ())}}
    placed: Exchange | Compression
    update: Update | None
    if is_direct:
        update = parts = InParts(arrays, held, dtype, outer, 1)
        placed = Exchange(codec, parts.anchors)
    else:
        kept = {"agreed": zeros(dtype), "values": zeros(wide), "result": zeros(wide)}
        update = Anchor(arrays, dtype, outer, 1, start=comm.shard(count).start) if outer else None
        placed = Compression(codec, kept, held, comm.rank, 0)
    placed.is_divided = is_divided
    return placed, update
