"""``HostCopies``: moves the gradients of a block to its memory on the host, and their mean back."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from itertools import groupby
from typing import NamedTuple, TypeGuard

import numpy as np
import torch
from torch import Tensor

from localsgd.torch.device import pin, upload
from localsgd.torch.device.access import Place
from localsgd.torch.device.transfers import Pair
from localsgd.torch.model.shards import without_padding

# Moving so few bytes takes much less time than starting a copy, and joining them little memory.
_SMALL_BYTES = 32 << 10


class _Run(NamedTuple):
    """Neighbors in a block, with their joint memory if they can share a copy."""

    positions: slice
    memory: Tensor | None


class HostCopies:
    """On a device, it joins small neighbors, so that they take one copy in each direction.

    Attributes:
        homes: the memory of each gradient in the arena, in the form of its parameter.
    """

    def __init__(self, params: Sequence[Tensor], places: Sequence[Place]) -> None:
        """The places must follow each other in one arena."""
        pairs = zip(params, places, strict=True)
        self.homes = [without_padding(param, place.gradient()) for param, place in pairs]
        self._flat = places[0].arena.grad.flat
        self._runs = [*_runs_of(self.homes, places)]

    def downloads(self, gradients: Sequence[Tensor]) -> list[Pair]:
        """The copies that bring these dense gradients to the host; it makes those of the CPU."""
        if _are_on_cpu(gradients):
            torch._foreach_copy_(self.homes, [*gradients])
            return []
        for gradient in {gradient.get_device(): gradient for gradient in gradients}.values():
            pin(self._flat, gradient.device)
        copies: list[Pair] = []
        for positions, memory in self._runs:
            own = gradients[positions]
            if memory is not None and _share_a_device(own):
                copies.append((torch.cat([gradient.reshape(-1) for gradient in own]), memory))
            else:
                copies += zip(own, self.homes[positions], strict=True)
        return copies

    def upload(self, gradients: Sequence[Tensor | None]) -> None:
        """Overwrites the gradients with the host's values, except where they are None."""
        if _are_on_cpu(gradients):
            torch._foreach_copy_([*gradients], self.homes)
            return
        copies: list[Pair] = []
        joined: list[tuple[Sequence[Tensor], Tensor]] = []
        for positions, memory in self._runs:
            own = gradients[positions]
            if memory is not None and _share_a_device(own):
                flat = torch.empty_like(memory, device=own[0].device)
                copies.append((flat, memory))
                joined.append((own, flat))
            else:
                pairs = zip(own, self.homes[positions], strict=True)
                copies += [(gradient, home) for gradient, home in pairs if gradient is not None]
        upload(copies)
        for targets, flat in joined:
            parts = torch.split(flat, [target.numel() for target in targets])
            torch._foreach_copy_([*targets], [*map(Tensor.view_as, parts, targets)])


def _runs_of(homes: Sequence[Tensor], places: Sequence[Place]) -> Iterator[_Run]:
    arena = places[0].arena

    def joinable_dtype(position: int) -> torch.dtype | None:
        home = homes[position]
        # A shard may leave a part of its place as padding.
        fills_place = home.nbytes == arena.grad[places[position].name].nbytes
        is_joinable = fills_place and home.is_contiguous() and home.nbytes <= _SMALL_BYTES
        return home.dtype if is_joinable else None

    for dtype, group in groupby(range(len(homes)), joinable_dtype):
        positions = [*group]
        start = arena.slice_of(places[positions[0]].name).start
        stop = arena.slice_of(places[positions[-1]].name).stop
        memory = None
        if dtype is not None and len(positions) > 1 and stop > start:
            memory = torch.from_numpy(arena.grad.flat[start:stop].view(np.uint8)).view(dtype)
        yield _Run(slice(positions[0], positions[-1] + 1), memory)


def _are_on_cpu(gradients: Sequence[Tensor | None]) -> TypeGuard[Sequence[Tensor]]:
    return all(gradient is not None and gradient.is_cpu for gradient in gradients)


def _share_a_device(gradients: Sequence[Tensor | None]) -> TypeGuard[Sequence[Tensor]]:
    """False on the CPU, where joining would only add a copy."""
    first = gradients[0]
    if first is None or first.is_cpu:
        return False
    index = first.get_device()
    return all(gradient is not None and gradient.get_device() == index for gradient in gradients)
