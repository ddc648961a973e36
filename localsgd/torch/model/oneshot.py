"""The functions of torch that average tensors at once.

Source: torch.distributed.algorithms.model_averaging.utils (PyTorch 2.13). These average in place,
and check that ranks pass the same tensors.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Any

import torch
from torch import Tensor
from torch.nn import Parameter

from localsgd.checks import agreed
from localsgd.comm import NON_MEMBER, Communicator
from localsgd.comm.communicator import Array, address_of
from localsgd.core import oneshot as core
from localsgd.torch.device import host_access
from localsgd.torch.device.forms import Form, holds
from localsgd.torch.distributed import ProcessGroup, communicator, outside_modes
from localsgd.torch.model.places import placed
from localsgd.torch.model.refusals import check_tensor
from localsgd.torch.model.shards import memory_of
from localsgd.torch.model.workers import workers_of
from localsgd.torch.selecting import Params, get_params_to_average


@outside_modes()
def average_parameters(params: Iterable[Tensor], process_group: ProcessGroup) -> None:
    """Replaces tensors by their mean over all workers, in place. Collective.

    Parameters keep the shared memory for a copy from the first call. Integers are averaged in
    floating point and truncated; at least one tensor must be floating point.

    Args:
        params: tensors; order, shapes, dtypes and memory formats must be equal on all ranks.
        process_group: the workers; None for all. On other ranks nothing happens.

    Raises:
        ValueError: if there are no tensors.
        RuntimeError: if all tensors are integers.
        TypeError: for a sharded tensor.
        MismatchError: on every rank, if the tensors differ, or are invalid on another rank.
    """
    comm = communicator(process_group)
    tensors = {str(index): tensor for index, tensor in enumerate(params)}
    if comm is NON_MEMBER:
        return
    comm = workers_of(tensors, comm)
    _check_floats(comm, list(tensors.values()))
    parameters = {
        name: tensor
        for name, tensor in tensors.items()
        if isinstance(tensor, Parameter) and holds(tensor.dtype)
    }
    others = [tensor for name, tensor in tensors.items() if name not in parameters]
    arrays: list[Any] = []
    finish: list[Callable[[], None]] = []
    there = None
    if parameters:
        home = placed(lambda: parameters, comm)
        there = home.on_devices(comm)
        arrays.extend(home.arenas if there is None else ())
    common = _common_dtype(tensors.values())
    for tensor in {id(tensor): tensor for tensor in others}.values():
        array, back = _array_of(tensor, common)
        arrays.append(array)
        finish.append(back)
    with host_access():
        for arena in there or ():
            arena.average(comm)
        if arrays:
            core.average_parameters(arrays, comm)
    for back in finish:
        back()
    if parameters:
        home.reshard()


def average_parameters_or_parameter_groups(params: Params, process_group: ProcessGroup) -> None:
    """Averages the parameters that have a gradient. Collective.

    If other parameters have one on another rank, all ranks raise an error. The averagers average
    all trained parameters instead.

    Raises:
        NotImplementedError, KeyError: as ``get_params_to_average``.
        ValueError, TypeError, MismatchError: as ``average_parameters``.
    """
    average_parameters(iter(get_params_to_average(params)), process_group)


def _check_floats(comm: Communicator, tensors: list[Tensor]) -> None:
    """Checks that tensors are equal on all ranks, before any gets a place in an arena."""

    def prepare() -> list[Tensor]:
        if not tensors:
            raise ValueError("params must hold at least one tensor, got none")
        for index, tensor in enumerate(tensors):
            if not isinstance(tensor, Tensor) or holds(tensor.dtype):
                check_tensor(str(index), tensor)
        return tensors

    def lines(made: list[Tensor]) -> list[str]:
        return [f"tensor {index} {Form.of(memory_of(tensor))}" for index, tensor in enumerate(made)]

    found = agreed(comm, "params", prepare, lines)
    if not any(tensor.dtype.is_floating_point or tensor.dtype.is_complex for tensor in found):
        raise RuntimeError("at least one tensor must be floating point, got only integers")


def _common_dtype(tensors: Iterable[Tensor]) -> torch.dtype:
    """The dtype in which integers are averaged: float32, or wider if other tensors are."""
    common = torch.float32
    for tensor in tensors:
        if tensor.is_floating_point():
            common = torch.promote_types(common, tensor.dtype)
    return common


def _array_of(tensor: Tensor, common: torch.dtype) -> tuple[Array, Callable[[], None]]:
    """A tensor's memory or a copy of it, and a function that copies the values back."""
    tensor = memory_of(tensor)
    values = tensor.detach() if holds(tensor.dtype) else tensor.detach().to(common)
    form = Form.of(values)
    array = form.array(values.cpu())
    own = address_of(array) == tensor.data_ptr()

    def bring_back() -> None:
        if not own:
            tensor.detach().copy_(form.tensor(array))

    return array, bring_back
