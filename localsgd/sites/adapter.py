"""``Adapter``: a site's access to its model and optimizer."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass, field
from typing import Any

import numpy as np

from localsgd.arrays import Arena, Rule
from localsgd.comm.communicator import Array
from localsgd.sites.records import Tensor


@dataclass
class Adapter:
    """What differs between numpy and PyTorch.

    Attributes:
        reset_optimizer: called when the site has lost its steps.
        frozen: a checksum of the values that are not trained.
        rules, read, write: the rules of the buffers that rounds change, and their values.
        exported: the other names of a parameter, and the order of its axes in memory.
        access: a block in which the averager may use the parameters.
    """

    reset_optimizer: Callable[[], None]
    frozen: int
    rules: Mapping[str, Rule]
    read: Callable[[], Mapping[str, Array]]
    write: Callable[[Mapping[str, Array]], None]
    exported: Mapping[str, tuple[list[str], list[int]]] = field(default_factory=dict)
    access: Callable[[], AbstractContextManager[object]] = nullcontext

    def parameters(self, arena: Arena) -> list[Tensor]:
        """Describes the parameters of an arena."""
        layout = arena.layout
        pairs = zip(layout.names, layout.shapes, strict=True)
        return [self._described(name, layout.dtype, shape) for name, shape in pairs]

    def buffers(self) -> list[Tensor]:
        """Describes the buffers that rounds change."""
        return [self._described(name, it.dtype, it.shape) for name, it in self.read().items()]

    def _described(self, name: str, dtype: np.dtype[Any], shape: Sequence[int]) -> Tensor:
        others, order = self.exported.get(name, ([], []))
        return Tensor([name, *others], dtype.name, [*shape], order)

    def packed(self, buffers: Sequence[Tensor]) -> bytes:
        """The values of the buffers; raises ValueError if one no longer fits its description."""
        values = self.read()
        for tensor in buffers:
            name = tensor.names[0]
            if [*values[name].shape] != tensor.shape or values[name].dtype != tensor.dtype:
                raise ValueError(
                    f"buffer {name!r} must stay {tensor.dtype}{tensor.shape} with SharedDiLoCo, "
                    f"got {values[name].dtype}{[*values[name].shape]}: run a forward pass before"
                )
        return b"".join(array.tobytes() for array in values.values())
