"""Gathers and reduces tensors of any device and dtype, for the methods of frameworks."""

from __future__ import annotations

from typing import Literal

import torch
from torch import Tensor

from localsgd.comm import Communicator
from localsgd.torch.distributed.tensor_collectives import bytes_of


def gathered(comm: Communicator, tensor: Tensor) -> list[Tensor]:
    """Returns the tensors of all workers, in rank order, on the device of this one's. Collective.

    Raises:
        MismatchError: on every rank, if dtypes differ.
    """
    comm.agree(str(tensor.dtype), "the dtype of gathered tensors")
    found = [tensor.new_empty(shape, device="cpu") for shape in comm.collect(list(tensor.shape))]
    for values, data in zip(found, comm.gather(bytes_of(tensor)), strict=True):
        bytes_of(values)[:] = data
    return [values.to(tensor.device) for values in found]


def reduced(comm: Communicator, tensor: Tensor, op: Literal["mean", "sum", "max", "min"]) -> Tensor:
    """Returns the mean, sum, maximum or minimum of a tensor over all workers. Collective.

    The mean of integers has dtype float32.
    """
    values = tensor.detach().to("cpu", copy=True)
    if op == "mean" and not values.is_floating_point():
        values = values.float()
    is_half = values.dtype in (torch.float16, torch.bfloat16)
    wide = (values.float() if is_half else values).contiguous()
    comm.allreduce(wide.view(-1).numpy(), op)
    return wide.to(tensor.device, values.dtype)
