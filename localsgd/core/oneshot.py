"""``average_parameters``: averages arrays once, without a schedule.

Programs call it in every step, so it takes one collective for each dtype and keeps its plans. The
label of that collective has a digest of all names and shapes, and the ranks exchange these only if
their labels differ. Ranks need not agree on which calls they have planned.
"""

from __future__ import annotations

import threading
from collections.abc import Mapping, Sequence
from contextlib import suppress
from functools import lru_cache
from typing import TYPE_CHECKING, Any, NamedTuple
from weakref import ref

import numpy as np

from localsgd.arrays import Arena, FlatArrays, Layout
from localsgd.arrays.groups import common_group
from localsgd.arrays.templates import template_of
from localsgd.arrays.trees import ArrayTree, arrays_to_average, by_dtype
from localsgd.checks import agreed, tell_invalid, workers_of
from localsgd.comm import NON_MEMBER, MismatchError, NotFiniteError, RankFailure, native
from localsgd.comm.chain import Chain
from localsgd.comm.communicator import Array, Communicator
from localsgd.comm.dtypes import work_dtype
from localsgd.comm.groups.conversion import CommLike
from localsgd.comm.groups.group import Group, PlannedMean
from localsgd.comm.meeting import digest

if TYPE_CHECKING:
    from localsgd.comm.native._kernels import Template

_LABEL = "average_parameters"
_MOST_PLANS = 8


class _Plan(NamedTuple):
    """The mean of several arrays of one dtype; it keeps neither them nor the group alive."""

    template: Template
    group: ref[Group]
    mean: PlannedMean
    label: str


class _Recent(threading.local):
    """The last plans of a thread, which may be a worker, by group, label and type of ``params``."""

    def __init__(self) -> None:
        self.plans: dict[tuple[int, str, type], _Plan] = {}


_RECENT = _Recent()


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
    if _average_by_plan(params, comm):
        return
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
    if type(comm) is Group:
        arrays = _valid_arrays(params, comm)
    else:
        # The parts of a worker take separate means, so they must all be checked before.
        arrays = agreed(comm, "params", lambda: arrays_to_average(params), _lines)
    label = f"{_LABEL}, of arrays with digest {digest(_lines(arrays)):x}"
    parts = by_dtype(arrays)
    # An arena is averaged in its shared memory, which a chain would not use.
    chains = [[array] for array in arrays.values()] if has_arenas else map(dict.values, parts)
    try:
        with comm.as_one():
            for members in chains:
                with Chain(members) as chain:
                    _average(chain if len(members) > 1 else chain.arrays[0], comm, label)
    except MismatchError as error:
        _name_difference(error, comm, arrays)
        raise
    if type(comm) is Group and not has_arenas and len(parts) == 1 and len(arrays) > 1:
        _keep_plan(params, arrays, comm, label)


def _average(buffer: Array | Chain, comm: Communicator, label: str) -> None:
    try:
        comm.allreduce(buffer, "mean", finite=True, label=label)
    except NotFiniteError:
        _average_the_rest(buffer, comm)


def _average_the_rest(buffer: Array | Chain, comm: Communicator) -> None:
    """Takes a sum where the exact mean has subtracted infinities or overflowed."""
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


# Plans


def _average_by_plan(params: ArrayTree, comm: CommLike | None) -> bool:
    """Averages the arrays if a plan fits them; returns whether one does."""
    if native.kernels is None:
        return False
    for template, planned_group, mean, label in reversed(_RECENT.plans.values()):
        arrays = native.kernels.matching_arrays(params, template)
        group = planned_group()
        # Plain arrays belong to no group, so ``comm`` alone decides.
        if arrays is None or group is None or group is not workers_of(comm):
            continue
        if not group.can_run(mean):
            return False
        try:
            group.run_planned(mean, arrays, label, None)
        except NotFiniteError:
            _average_the_rest(Chain(arrays), group)
        except MismatchError as error:
            _name_difference(error, group, arrays_to_average(params))
            raise
        return True
    return False


def _keep_plan(params: ArrayTree, arrays: Mapping[str, Array], group: Group, label: str) -> None:
    plans = _RECENT.plans
    key = id(group), label, type(params)
    known = plans.get(key)
    # Arrays that fit no template, such as strided ones, should not pay for one in each call.
    if known is not None and known.group() is group and group.can_run(known.mean):
        return
    layout = Layout.of(arrays)
    if (mean := group.plan_mean(layout.sizes, layout.dtype, finite=True)) is not None:
        plans[key] = _Plan(template_of(params, layout), ref(group), mean, label)
    if len(plans) > _MOST_PLANS:
        del plans[next(iter(plans))]


# Errors


def _valid_arrays(params: ArrayTree, comm: Communicator) -> dict[str, Array]:
    """The arrays by name; if they are invalid, the other ranks get an error, too."""
    try:
        return arrays_to_average(params)
    except Exception as error:
        with suppress(RankFailure):
            try:
                comm.collect(None, label=f"{_LABEL}, of invalid params")
            except MismatchError as mismatch:
                if _all_called_it(mismatch):
                    tell_invalid(comm, "params", error)
        raise


def _name_difference(error: MismatchError, comm: Communicator, arrays: Mapping[str, Array]) -> None:
    """Raises a MismatchError that names the array, if that is how the ranks' calls differ."""
    if _all_called_it(error):
        try:
            agreed(comm, "params", lambda: arrays, _lines)
        except MismatchError as named:
            raise named from None


def _all_called_it(error: MismatchError) -> bool:
    """Whether all ranks are in ``average_parameters``, so that another collective is safe."""
    return {label.partition(",")[0] for label in error.labels} == {_LABEL}


def _lines(arrays: Mapping[str, Array]) -> list[str]:
    return [_line(name, array.dtype, array.shape) for name, array in arrays.items()]


@lru_cache(maxsize=1024, typed=True)
def _line(name: str, dtype: np.dtype[Any], shape: tuple[int, ...]) -> str:
    return f"array {name if name.isdecimal() else repr(name)} {dtype.name}{list(shape)}"
