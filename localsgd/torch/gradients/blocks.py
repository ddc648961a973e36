"""``Block``: gradients that are reduced together."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field
from functools import cached_property

import torch
from torch import Tensor

from localsgd.comm.communicator import Array
from localsgd.torch.device.access import Place
from localsgd.torch.device.side_stream import using
from localsgd.torch.gradients.host_copies import HostCopies
from localsgd.torch.model.shards import padded_shape


@dataclass
class Block:
    """Adjacent gradients of one dtype that are reduced together.

    Attributes:
        memory: their memory in the arena, shape ``(n,)``.
        params, places: their parameters, and the places of these.
        arrays: the part of ``memory`` for each, with its shape in memory order.
        missing: the parameters whose gradients are not complete yet in this backward pass.
        streams: those on which this pass has computed the others.
    """

    memory: Array
    params: list[Tensor]
    places: list[Place] = field(default_factory=list)
    arrays: list[Array] = field(default_factory=list)
    missing: set[int] = field(default_factory=set)
    streams: set[torch.Stream] = field(default_factory=set)

    @cached_property
    def copies(self) -> HostCopies:
        return HostCopies(self.params, self.places)

    def plain_gradients(self) -> list[Tensor] | None:
        """The gradients, if each is a dense tensor of its home's dtype, and repeats no element."""
        gradients = [
            grad
            for param, home in zip(self.params, self.copies.homes, strict=True)
            if type(grad := param.grad) is Tensor
            and grad.layout is torch.strided
            and grad.dtype is home.dtype
            and 0 not in grad.stride()
        ]
        return gradients if len(gradients) == len(self.params) else None

    def note_complete(self, param: Tensor) -> None:
        """Call it in a parameter's hook, which runs on the stream that computes its gradient."""
        self.missing.discard(id(param))
        if not param.is_cpu:
            self.streams.add(torch.accelerator.current_stream(param.device))

    def join_streams(self) -> None:
        """Lets the current stream wait for the gradients that other streams compute."""
        while self.streams:
            stream = self.streams.pop()
            current = torch.accelerator.current_stream(stream.device)
            if stream != current:
                with using(current):
                    current.wait_stream(stream)


def blocks_of(params: Sequence[tuple[Tensor, Place]], block_bytes: int) -> list[Block]:
    """Divides all gradients into blocks, those of the last parameters first."""
    order = {id(param): number for number, (param, _) in enumerate(params)}
    blocks: list[Block] = []
    for arena in dict.fromkeys(place.arena for _, place in params):
        placed = [
            (arena.slice_of(place.name), place, param)
            for param, place in params
            if place.arena is arena
        ]
        placed.sort(key=lambda entry: entry[0].start)
        end, limit = -1, block_bytes // arena.dtype.itemsize
        for part, place, param in placed:
            full = blocks and blocks[-1].memory.size >= limit
            if part.start != end or full:
                begin = part.start
                blocks.append(Block(arena.grad.flat[part], []))
            end = part.stop
            blocks[-1].memory = arena.grad.flat[begin:end]
            blocks[-1].params.append(param)
            blocks[-1].places.append(place)
            array = arena.grad[place.name]
            blocks[-1].arrays.append(array.reshape(padded_shape(param) or array.shape))
    return sorted(blocks, key=lambda block: -max(order[id(param)] for param in block.params))
