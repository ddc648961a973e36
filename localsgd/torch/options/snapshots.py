"""``Snapshot``: digests of parameters, which stay on their devices until the first step."""

from __future__ import annotations

from collections.abc import Iterable
from typing import NamedTuple

import torch
from torch import Tensor
from torch.nn import Embedding, EmbeddingBag
from torch.nn.parameter import is_lazy

from localsgd.arrays.sampling import differ_beyond_rounding
from localsgd.checks import instances_of
from localsgd.torch.device import to_host
from localsgd.torch.distributed import outside_modes
from localsgd.torch.model import local_of
from localsgd.torch.model.sampler import checksum_of, has_plain_values, sample_of
from localsgd.torch.options.max_norm import tables_with_max_norm


class _Values(NamedTuple):
    checksum: Tensor
    sample: Tensor


class Snapshot:
    """What some parameters were when it was made, or after their last load."""

    def __init__(self, params: Iterable[Tensor]) -> None:
        # They keep the ids below from being reused.
        self._params = [*params]
        self._versions = {id(param): self.version(param) for param in self._params}
        self._values = {id(param): _values_of(param) for param in self._params}

    def renew(self, loaded: Iterable[Tensor]) -> None:
        """Call it after a load of these parameters."""
        for param in loaded:
            if id(param) in self._values:
                self._values[id(param)] = _values_of(param)

    @staticmethod
    def version(param: Tensor) -> int:
        """torch's count of writes in place."""
        return 0 if is_lazy(param) or param.is_inference() else param._version

    def is_written(self, param: Tensor) -> bool:
        return self._versions.get(id(param), self.version(param)) != self.version(param)

    def digest(self, param: Tensor) -> int | None:
        """None if it has none, as for a lazy parameter."""
        values = self._values.get(id(param))
        return None if values is None else int(values.checksum)

    @outside_modes()
    def has_changed(self, param: Tensor) -> bool:
        """Whether the program has given a trained parameter other values since."""
        values = self._values.get(id(param))
        if values is None or not param.requires_grad:
            return False
        before, now = to_host([values.sample, sample_of([local_of(param)])])
        epsilon = torch.finfo(param.dtype).eps
        return differ_beyond_rounding(before.numpy(), now.numpy(), epsilon) and not _has_max_norm(
            param
        )


@outside_modes()
def _values_of(param: Tensor) -> _Values | None:
    if not has_plain_values(param):
        return None
    return _Values(checksum_of(param), sample_of([local_of(param)]))


def _has_max_norm(param: Tensor) -> bool:
    """Whether forward passes shorten its rows. The model may be unknown."""
    layers = instances_of(Embedding) + instances_of(EmbeddingBag)
    # Another thread may be constructing one.
    complete = [layer for layer in layers if "sparse" in vars(layer)]
    return param.dim() == 2 and bool(tables_with_max_norm({"": param}, complete))
