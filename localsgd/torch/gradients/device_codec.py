"""Chooses how a device encodes and decodes gradients: by Triton's kernels, or torch's operations.

Kernels are used only after they have given numpy's results on that device. Both ways have the same
bits, so each rank chooses for itself.
"""

from __future__ import annotations

import os
from collections.abc import Iterable, Iterator, Mapping, Sequence
from functools import partial
from typing import Protocol

import numpy as np
import torch
from torch import Tensor

from localsgd.comm import Codec
from localsgd.comm.codecs.levels import Levels
from localsgd.comm.support.log import log
from localsgd.torch.device import to_device, to_host
from localsgd.torch.device.forms import array_on
from localsgd.torch.distributed import outside_modes
from localsgd.torch.gradients import levels

VARIABLE = "LOCALSGD_KERNELS"
# torch for ROCm has this name, too.
_DEVICE_TYPE = "cuda"
# Narrow and wide tiles have their own kernels. These take several blocks, and fill none.
_TRIAL_SHAPES = ((131, 37), (7, 301))
# Their products are not exact, so fused arithmetic would show.
_TRIAL_SHARES = {0: 0.3, 1: 0.1, 2: 0.6}


class DeviceCodec(Protocol):
    """Works on contiguous tiles of one shape and dtype, on the current device and stream."""

    def encode(self, codec: Levels, tiles: Sequence[Tensor], records: Tensor) -> None:
        """Writes the tiles to zeros, shape ``(tiles · record_bytes,)``."""

    def decode_sum(
        self, codec: Levels, records: Tensor, shares: Mapping[int, float], tiles: Sequence[Tensor]
    ) -> None:
        """Sets the tiles to ``Σ shares[host] · decoded records[host]``, added in that order."""


class Operations:
    """The ``DeviceCodec`` that needs only torch."""

    def encode(self, codec: Levels, tiles: Sequence[Tensor], records: Tensor) -> None:
        matrices = torch.stack([*tiles]) if tiles[1:] else tiles[0][None]
        levels.encode(codec, matrices, records.view(len(tiles), -1))

    def decode_sum(
        self, codec: Levels, records: Tensor, shares: Mapping[int, float], tiles: Sequence[Tensor]
    ) -> None:
        terms = (
            levels.decode(codec, records[host].view(len(tiles), -1), share, *tiles[0].shape)
            for host, share in shares.items()
        )
        write_sum(terms, tiles)


_CHECKED: dict[tuple[Levels, torch.device, torch.dtype], DeviceCodec] = {}
_FAILED: set[torch.device] = set()


def device_codec(codec: Levels, gradient: Tensor) -> DeviceCodec:
    """The kernels if they were prepared for such gradients, so that a pass never compiles."""
    if gradient.device in _FAILED:
        return Operations()
    return _CHECKED.get((codec, gradient.device, gradient.dtype), Operations())


def prepare_kernels(codec: Codec | Levels | None, params: Iterable[Tensor]) -> None:
    """Compiles and checks the kernels for these parameters' gradients, once. Not during a pass."""
    if not isinstance(codec, Levels) or os.environ.get(VARIABLE, "1") != "1":
        return
    kinds = {(param.device, param.dtype.to_real()) for param in params if param.requires_grad}
    for device, dtype in kinds:
        if device.type != _DEVICE_TYPE or device in _FAILED or (codec, device, dtype) in _CHECKED:
            continue
        try:
            _CHECKED[codec, device, dtype] = _checked_kernels(codec, device, dtype)
        except Exception as error:
            _FAILED.add(device)
            # Triton's errors begin with the source of the kernel.
            reason = str(error).strip().rpartition("\n")[2]
            log.warning(
                f"{device} cannot use Triton's kernels ({type(error).__name__}: {reason}), so it "
                "compresses gradients with torch's operations, which are slower but give the same "
                f"results. The kernels need Triton and a C compiler; {VARIABLE}=0 turns them off"
            )


def write_sum(terms: Iterator[Tensor], tiles: Sequence[Tensor]) -> None:
    """Sets contiguous tiles to the sum of terms, each of which has values for all tiles."""
    total = next(terms)
    for term in terms:
        total += term
    flats = [tile.view(-1) for tile in tiles]
    torch._foreach_copy_(flats, torch.split(total.reshape(-1), [*map(len, flats)]))


def compare_with_numpy(
    candidate: DeviceCodec,
    codec: Levels,
    matrices: Tensor,
    shares: Mapping[int, float],
    device: torch.device,
) -> None:
    """Raises ArithmeticError unless records and means have numpy's bits; all NaN count as equal.

    Args:
        matrices: on the CPU, shape ``(hosts, tiles, height, width)``.
    """
    hosts, count, height, width = matrices.shape
    records = np.zeros((hosts, count, codec.record_bytes(height, width)), np.uint8)
    means = torch.empty_like(matrices[0])
    for tile in range(count):
        for host in range(hosts):
            codec.encode(array_on(matrices[host, tile]), records[host, tile])
        terms = [records[host, tile] for host in shares]
        codec.decode_sum(terms, [*shares.values()], array_on(means[tile]))

    tiles = to_device([*matrices.flatten(0, 1)], [device] * (hosts * count))
    encoded = torch.zeros(records.size, dtype=torch.uint8, device=device)
    candidate.encode(codec, tiles, encoded)
    candidate.decode_sum(codec, encoded.view(hosts, -1), shares, tiles[:count])
    encoded, decoded = to_host([encoded, torch.stack(tiles[:count])])
    if not encoded.equal(torch.from_numpy(records).view(-1)):
        raise ArithmeticError(f"encoded {matrices.dtype} differs from the reference")
    is_same = (decoded == means) & (decoded.signbit() == means.signbit())
    if not (is_same | (decoded.isnan() & means.isnan())).all():
        raise ArithmeticError(f"decoded {matrices.dtype} differs from the reference")


@outside_modes()
def _checked_kernels(codec: Levels, device: torch.device, dtype: torch.dtype) -> DeviceCodec:
    # Triton launches on the current device, which the program need not have selected.
    with torch.accelerator.device_index(device.index):
        from localsgd.torch.gradients import kernels

        if kernels.are_interpreted() and device.type == "cuda":
            raise RuntimeError("TRITON_INTERPRET is set, but the host cannot read a GPU's memory")
        for shape in _TRIAL_SHAPES:
            matrices = _trial_matrices(*shape).to(dtype)
            compare_with_numpy(kernels, codec, matrices, _TRIAL_SHARES, device)
    return kernels


def _trial_matrices(height: int, width: int) -> Tensor:
    """Two tiles for each host, with every kind of row that the encoder knows."""
    generator = torch.Generator().manual_seed(0)
    normal = partial(torch.randn, generator=generator, dtype=torch.float64, device="cpu")
    values = normal((len(_TRIAL_SHARES), 2, height, width)) * normal(width).exp()
    values[..., 0, :] = 0
    values[..., 1, ::3] = 0
    values[..., 2, 1:] *= 1e-3
    values[..., 2, :] *= 1e-2
    # Subnormal numbers, which a GPU may flush to zero.
    values[..., 3, :] *= 1e-38
    values[..., 5] = 0
    values[0, 1, 4, 1] = torch.nan
    values[1, 1, 5, 2] = torch.inf
    return values
