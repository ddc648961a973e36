"""Presents a wrapped program's tensors to the averager, without a copy of them on the host."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import numpy as np
import torch
from torch import Tensor

from localsgd.arrays import Arena, FlatArrays, Layout
from localsgd.comm.communicator import Communicator
from localsgd.torch.device.forms import Form
from localsgd.torch.device.protection import Protection
from localsgd.torch.device.tensors import Copying, Tensors
from localsgd.torch.model import local_of


class _Weight:
    """The ``Slot`` of a tensor, whose elements keep their first order in buffers."""

    place = None
    is_current = True

    def __init__(self, tensor: Tensor) -> None:
        self.tensor = tensor
        self.form = Form.of(local_of(tensor))
        self.host = torch.empty_permuted(self.form.shape, self.form.order, device="meta")
        # Where it is between passes. FSDP1 moves an offloaded one while a round is running.
        self.device = tensor.device

    @property
    def memory(self) -> Tensor:
        """Its values; autograd does not notice changes to them."""
        if not self.form.fits(values := local_of(self.tensor).data):
            raise ValueError(
                f"a parameter must stay {self.form} during training, got {Form.of(values)}: "
                "convert the model before you pass it to DistributedDataParallel"
            )
        self.device = values.device
        return values


class _Addresses(Arena):
    """An arena whose pages are never touched. The averager recognizes parameters by addresses."""

    def __init__(self, weights: Mapping[str, _Weight], comm: Communicator) -> None:
        forms = [weight.form for weight in weights.values()]
        shapes = tuple(form.array_shape for form in forms)
        layout = Layout(tuple(weights), shapes, forms[0].array_dtype)
        addresses = np.empty(layout.count, layout.dtype)
        addresses.flags.writeable = False
        FlatArrays.__init__(self, layout, addresses)
        self._comm = comm
        self._grad = None
        self.trainers = {}


def weights_of(
    tensors: Mapping[str, Tensor],
    comm: Communicator,
    protection: Protection | None = None,
    copying: Copying | None = None,
) -> tuple[Tensors, ...]:
    """An arena for each dtype; not collective."""
    by_dtype: dict[np.dtype[Any], dict[str, _Weight]] = {}
    for name, tensor in tensors.items():
        weight = _Weight(tensor)
        by_dtype.setdefault(weight.form.array_dtype, {})[name] = weight
    arenas = tuple(
        Tensors(_Addresses(weights, comm), weights, None, copying) for weights in by_dtype.values()
    )
    if protection is not None:
        for arena in arenas:
            arena.protection = protection
    return arenas
