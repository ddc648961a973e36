"""``average_parameters``: averages arrays once, without a schedule."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from functools import lru_cache
from typing import Any

import numpy as np

from localsgd.arrays import Arena, FlatArrays
from localsgd.arrays.groups import common_group
from localsgd.arrays.trees import ArrayTree, arrays_to_average, by_dtype
from localsgd.checks import agreed, workers_of
from localsgd.comm import NON_MEMBER, NotFiniteError
from localsgd.comm.chain import Chain
from localsgd.comm.communicator import Array, Communicator
from localsgd.comm.dtypes import work_dtype
from localsgd.comm.groups.conversion import CommLike


def average_parameters(params: ArrayTree, comm: CommLike | None = None) -> None:
    """Sets arrays to their mean over all workers, once, in place. Collective.

    Infinity and NaN are no error; they give the same result as in ``numpy.mean``.

    Args:
        params: arenas, their ``grad``, or numpy arrays: one, or nested lists, tuples and dicts.
            They must have float values, be writeable, and have the same shapes on all ranks. A
            dict may have another order on each rank.
        comm: the workers; None means those of the arenas, also for their gradients. For plain
            arrays, and for lists or gradients of arenas on ``solo()``, it means
            ``localsgd.world()``. On a worker outside (``NON_MEMBER``), nothing happens.

    Raises:
        TypeError, ValueError: if this rank's ``params`` are invalid, or belong to different
            groups and there is no ``comm``.
        MismatchError: on every rank, if they differ in number, name, shape or dtype, or those of
            another rank are invalid.
    """
    if comm is None and isinstance(params, Arena):
        comm = params.comm
    elif comm is None:
        comm = common_group(params)
    comm = workers_of(comm)
    if comm is NON_MEMBER:
        return
    if isinstance(params, FlatArrays):
        params = [params]
    entries = params if isinstance(params, Sequence) else ()
    has_arenas = any(issubclass(kind, FlatArrays) for kind in set(map(type, entries)))
    if has_arenas:
        params = [entry.flat if isinstance(entry, FlatArrays) else entry for entry in entries]
    arrays = agreed(comm, "params", lambda: arrays_to_average(params), _lines)
    with comm.as_one():
        for part in by_dtype(arrays):
            # An arena is averaged in its shared memory, which a chain would not use.
            if has_arenas or len(part) == 1:
                for array in part.values():
                    with Chain([array]) as chain:
                        _average(chain.arrays[0], comm)
            else:
                with Chain(part.values()) as chain:
                    _average(chain, comm)


def _average(buffer: Array | Chain, comm: Communicator) -> None:
    """Takes the exact mean, or a sum where that would subtract infinities or overflow."""
    try:
        comm.allreduce(buffer, "mean", finite=True)
    except NotFiniteError:
        # Each rank still has its own values there, and all other values are equal by now.
        values = buffer.joined() if isinstance(buffer, Chain) else buffer
        with np.errstate(all="ignore"):
            total = np.divide(values, comm.size, dtype=work_dtype(values.dtype))
            comm.allreduce(total, "sum")
            comm.allreduce(values, "mean")
            missing = ~np.isfinite(values)
            values[missing] = total[missing]
        if isinstance(buffer, Chain):
            buffer.write(values)


def _lines(arrays: Mapping[str, Array]) -> list[str]:
    return [_line(name, array.dtype, array.shape) for name, array in arrays.items()]


@lru_cache(maxsize=1024, typed=True)
def _line(name: str, dtype: np.dtype[Any], shape: tuple[int, ...]) -> str:
    return f"array {name if name.isdecimal() else repr(name)} {dtype.name}{list(shape)}"
