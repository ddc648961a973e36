"""Gives all workers the tensors of the first one, and sends only those that differ."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from hashlib import sha256

import torch
from torch import Tensor

from localsgd.checks import digest_of
from localsgd.comm import Communicator, same_part
from localsgd.torch.distributed import outside_modes
from localsgd.torch.model.buffers import array_of

_BUCKET_BYTES = 25 << 20


@outside_modes()
def copy_differing(tensors: Mapping[str, Tensor], comm: Communicator, *, gives: bool = True) -> int:
    """Copies tensors from the first worker that ``gives``; returns their bytes. Collective.

    It leaves out those that are equal already, have other shapes, or have NaN on that worker.
    """
    comm, own = same_part(comm), digests_of(tensors)
    if len({*comm.collect(sha256(repr(own).encode()).hexdigest(), label="copies")}) == 1:
        return 0
    found = comm.collect([gives, own], label="digests of copies")
    root = next((rank for rank, (it, _) in enumerate(found) if it), 0)
    differing = [
        tensors[name].data
        for name, (form, digest) in found[root][1].items()
        if all(name in each and each[name][0] == form for _, each in found)
        if any(each[name][1] != digest for _, each in found)
    ]
    for bucket in buckets_of(differing):
        sent = torch.cat([it.reshape(-1) for it in bucket]).cpu()
        comm.broadcast(sent.view(torch.uint8).numpy(), root)
        pieces = torch.split(sent, [it.numel() for it in bucket])
        for tensor, values in zip(bucket, pieces, strict=True):
            if not values.isnan().any():
                tensor.copy_(values.view(tensor.shape))
    return sum(tensor.nbytes for tensor in differing)


def digests_of(tensors: Mapping[str, Tensor]) -> dict[str, list[str]]:
    """The dtype with the shape, and a digest of the values, for each plain tensor."""
    return {
        name: [f"{tensor.dtype}{[*tensor.shape]}", digest_of(array_of(tensor.data))[:24]]
        for name, tensor in tensors.items()
        if type(tensor.data) is Tensor and tensor.layout is torch.strided
        if not (tensor.is_meta or tensor.is_quantized)
    }


def buckets_of(tensors: Sequence[Tensor]) -> Iterator[list[Tensor]]:
    """Tensors of one dtype and device, to send together."""
    buckets: dict[object, list[Tensor]] = {}
    offset = 0
    for it in tensors:
        buckets.setdefault((offset // _BUCKET_BYTES, it.dtype, it.device), []).append(it)
        offset += it.nbytes
    return iter(buckets.values())
