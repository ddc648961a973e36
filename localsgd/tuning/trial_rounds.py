"""The arguments of a compressed round without a model, to time it."""

from __future__ import annotations

from typing import Any

import numpy as np

from localsgd.comm.codecs import Codec, Compression
from localsgd.comm.communicator import Array, Communicator
from localsgd.comm.dtypes import work_dtype
from localsgd.outer import ANCHOR, Anchor, OuterOptimizer


def trial_round(
    comm: Communicator,
    count: int,
    dtype: np.dtype[Any],
    codec: Codec,
    outer: OuterOptimizer,
    *,
    is_direct: bool,
    is_divided: bool = False,
) -> tuple[Compression, Anchor]:
    """The codec and the update of a mean of ``count`` values, from zeros. Not collective."""
    held = comm.held(count)
    wide = work_dtype(dtype)

    def zeros(kind: np.dtype[Any]) -> Array:
        return np.zeros(sum(part.stop - part.start for part in held), kind)

    kept = {ANCHOR: zeros(dtype), **{key: zeros(wide) for key in outer.kept}}
    update = Anchor(kept, dtype, outer, 1, parts=held if is_direct else [comm.shard(count)])
    if not is_direct:
        kept = {"agreed": zeros(dtype), "values": zeros(wide), "result": zeros(wide)}
    return Compression(codec, kept, held, is_direct=is_direct, is_divided=is_divided), update
