"""``average_parameters``: averages arrays once, without a schedule."""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from localsgd.arrays import Arena, FlatArrays
from localsgd.arrays.groups import common_group, is_local, warn_once
from localsgd.arrays.trees import ArrayTree, arrays_to_average, by_dtype
from localsgd.checks import agreed, workers_of
from localsgd.comm import NON_MEMBER
from localsgd.comm.chain import chained
from localsgd.comm.contract import Array
from localsgd.comm.conversion import CommLike


def average_parameters(params: ArrayTree, comm: CommLike | None = None) -> None:
    """Sets arrays to their mean over all workers, once, in place. Collective.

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
        if comm is not None and is_local(comm):
            warn_once(
                comm,
                "average_parameters() stays among the workers of the Arena, which are one host or "
                "one rank: pass comm=world() to include all, or comm=params.comm if you mean that",
            )
    comm = workers_of(comm)
    if comm is NON_MEMBER:
        return
    if isinstance(params, FlatArrays):
        params = [params]
    entries = params if isinstance(params, Sequence) else ()
    has_arenas = any(isinstance(entry, FlatArrays) for entry in entries)
    if has_arenas:
        params = [entry.flat if isinstance(entry, FlatArrays) else entry for entry in entries]
    arrays = agreed(comm, "params", lambda: arrays_to_average(params), _lines)
    with comm.as_one():
        for part in by_dtype(arrays):
            # An arena is averaged in its shared memory, which a chain would not use.
            if has_arenas or len(part) == 1:
                for array in part.values():
                    comm.allreduce(array, "mean")
            else:
                with chained(list(part.values())) as chain:
                    comm.allreduce(chain, "mean")


def _lines(arrays: Mapping[str, Array]) -> list[str]:
    return [
        f"array {name if name.isdecimal() else repr(name)} {array.dtype.name}{list(array.shape)}"
        for name, array in arrays.items()
    ]
