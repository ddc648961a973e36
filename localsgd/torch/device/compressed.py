"""Compressed rounds on a device: ``Passes`` runs on tensors, and only messages reach the host."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any

import numpy as np
import torch
from torch import Tensor

from localsgd.comm.codecs import Codec, Compression, Scaled
from localsgd.comm.communicator import Array, Communicator
from localsgd.comm.dtypes import not_finite
from localsgd.comm.reduction import Job
from localsgd.comm.topology import position_in
from localsgd.outer import Anchor
from localsgd.torch.device.codecs import DeviceCodec, runs_on_devices
from localsgd.torch.device.forms import array_on, tensor_on
from localsgd.torch.device.mean import all_finite, shifted_mean
from localsgd.torch.device.outer_state import borrow, has_formula, outer_step
from localsgd.torch.device.transfers import to_host
from localsgd.torch.distributed import outside_modes


def has_float64(device: torch.device) -> bool:
    """False for the GPUs of Apple and for Intel's Arc A. Encoders add in float64."""
    properties = getattr(torch.get_device_module(device), "get_device_properties", lambda _: None)
    return device.type != "mps" and getattr(properties(device), "has_fp64", True)


def can_run_on(device: torch.device, group: Communicator, options: Mapping[str, Any]) -> bool:
    """Whether a device can take a mean with these options of ``allreduce``.

    Ranks with different values on one host average them in its memory, so they stay there.
    """
    compression = options.get("codec")
    update = options.get("update")
    if not (isinstance(compression, Compression) and compression.may_leave_host):
        return False
    topology = group.topology
    if len(topology.hosts) == 1 or not (topology.most_neighbours == 1 or compression.is_divided):
        return False
    is_built_in = runs_on_devices(compression.codec) and (update is None or has_formula(update))
    return is_built_in and not options.get("mix") and has_float64(device)


@outside_modes()
def average_on_device(
    values: Tensor, buffer: Array, group: Communicator, options: Mapping[str, Any]
) -> None:
    """As ``allreduce`` for ``buffer``, which is not used. It waits for the current stream.

    Args:
        values: the parts that this rank holds, one after the other; replaced by the result.
    """
    compression: Compression = options["codec"]
    kept = borrow(compression.kept, values.device)
    compression = replace(compression, kept=kept, device=_Device(values))
    group.allreduce(buffer, "mean", **{**options, "codec": compression})


@dataclass
class _Device:
    values: Tensor

    def memory(self, job: Job) -> DeviceMemory:
        return DeviceMemory(job, self.values.device)


class DeviceMemory:
    """``Memory`` of ``comm/reduction/memory.py`` for tensors. It takes whole batches."""

    def __init__(self, job: Job, device: torch.device) -> None:
        assert isinstance(job.codec, Compression) and isinstance(job.codec.codec, Scaled)
        self._job = job
        self._device = device
        self._codec = DeviceCodec(job.codec.codec, device)
        # This rank's messages that it has not decoded yet, and their rows, by the message's id.
        self._own: dict[int, tuple[Array, Tensor]] = {}
        self._were_finite = torch.ones((), dtype=torch.bool, device=device)

    def cast(self, values: Tensor, dtype: np.dtype[Any]) -> Tensor:
        return values.to(tensor_on(np.empty(1, dtype)).dtype)

    def encode(
        self, codec: Codec, values: Tensor, lengths: Sequence[int], message: Array | None
    ) -> Array:
        rows = self._codec.encode(values, lengths)
        if message is None:
            message = np.empty(0, np.uint8)
        else:
            self._codec.download(rows, lengths, message)
        self._own[id(message)] = message, rows
        return message

    def decode(
        self, codec: Codec, message: Array, lengths: Sequence[int], dtype: np.dtype[Any]
    ) -> Tensor:
        own = self._own.pop(id(message), None)
        rows = self._codec.upload(message, lengths) if own is None else own[1]
        return self.cast(self._codec.decode(rows, lengths), dtype)

    def reduce(
        self, terms: Sequence[Tensor], weights: Sequence[float], dtype: np.dtype[Any]
    ) -> Tensor:
        return self.cast(shifted_mean(terms, weights), dtype)

    def update(self, part: slice, mean: Tensor) -> None:
        anchor = self._job.update
        if isinstance(anchor, Anchor):
            step = outer_step(anchor, self._device, finite=self._job.finite)
            mean.copy_(step(position_in(anchor.parts, part), mean))

    def write(self, result: Tensor, buffers: Sequence[Tensor]) -> None:
        (own,) = buffers
        new = result - own if self._job.is_relative else result
        if self._job.finite:
            is_finite = result.isfinite()
            self._were_finite &= is_finite.all()
            new = new.where(is_finite, own)
        own.copy_(new)

    def not_finite(self, values: Tensor) -> tuple[int, int]:
        return (0, 0) if all_finite([values]) else not_finite(array_on(to_host([values])[0]))

    def were_finite(self) -> bool:
        # After this wait, any stream may use the results and the borrowed arrays.
        return bool(self._were_finite)
