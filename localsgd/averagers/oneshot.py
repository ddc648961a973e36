"""``average_parameters``: averages arrays once, without a schedule."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any, TypeAlias

import numpy as np
from numpy.typing import NDArray

from localsgd.arrays import Arena, FlatArrays, check_arrays
from localsgd.arrays.groups import common_group
from localsgd.checks import agreed, workers_of
from localsgd.comm import NON_MEMBER
from localsgd.comm.contract import Array, Communicator

ArraysLike: TypeAlias = (
    "FlatArrays | NDArray[Any] | Mapping[str, NDArray[Any]] | Sequence[FlatArrays | NDArray[Any]]"
)


def average_parameters(params: ArraysLike, comm: Communicator | None = None) -> None:
    """Sets arrays to their mean over all workers, once, in place. Collective.

    Args:
        params: arenas, their ``grad``, or numpy arrays (one, a mapping or a sequence). They must
            have float values, be writeable, and have the same shapes on all ranks. A mapping may
            have another order on each rank.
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
    arrays = agreed(comm, "params", lambda: _arrays_of(params), _lines).values()
    with comm.as_one():
        for array in arrays:
            contiguous = np.ascontiguousarray(array)
            comm.allreduce(contiguous.reshape(-1), "mean")
            if contiguous is not array:
                array[...] = contiguous.reshape(array.shape)


def _arrays_of(params: object) -> dict[str, Array]:
    """The arrays with their names for messages, in an order that is equal on all ranks."""
    if isinstance(params, FlatArrays | np.ndarray):
        params = [params]
    if isinstance(params, Mapping):
        check_arrays(params)
        return {repr(name): params[name] for name in sorted(params)}
    if not isinstance(params, Sequence) or isinstance(params, str):
        raise TypeError(f"params must be arenas or numpy arrays, got {params!r}")
    arrays = [entry.flat if isinstance(entry, FlatArrays) else entry for entry in params]
    found = {str(index): array for index, array in enumerate(arrays)}
    check_arrays(found)
    return found


def _lines(arrays: Mapping[str, Array]) -> list[str]:
    return [
        f"array {name} {np.dtype(array.dtype).name}{list(array.shape)}"
        for name, array in arrays.items()
    ]
