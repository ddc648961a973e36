"""``Tensors``: a program's tensors as an arena for the averager. They never move.

Fragments copy directly from and to the tensors. A plain mean on the CPU works in their own memory.
Everything else goes through a flat copy on the host, which is fetched at its first use.

Under ``wrap`` there is no such copy. There the ranks of a host have equal weights, so in a
compressed round each copies only its part of them, and sends the result to the other devices.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextlib import ExitStack
from dataclasses import dataclass
from typing import Any, NamedTuple

import numpy as np
import torch
import torch.distributed as dist
from numpy.typing import ArrayLike
from torch import Tensor

from localsgd.arrays import Arena, FlatArrays
from localsgd.checks import digest_of
from localsgd.comm.chain import Chain
from localsgd.comm.communicator import Array, Communicator
from localsgd.torch.device.access import Slot, claim_for_device, fetch, hand_back, is_fetched
from localsgd.torch.device.compressed import average_on_device, can_run_on
from localsgd.torch.device.flat import changing, flat_of
from localsgd.torch.device.forms import array_on, tensor_on
from localsgd.torch.device.packed import Packed, Result
from localsgd.torch.device.pinning import pin_buffers
from localsgd.torch.device.protection import Protection
from localsgd.torch.device.room import free_bytes
from localsgd.torch.device.side_stream import Incoming, Outgoing
from localsgd.torch.device.transfers import Download, Pair, to_device, to_host, upload
from localsgd.torch.device.views import Views
from localsgd.torch.distributed import outside_modes

# Without a copy on the host, work on the whole model copies about this much of it at a time.
_PIECE_BYTES = 32 << 20
# Has the results of a round on the device.
type _Source = Incoming | Result


@dataclass(frozen=True)
class Copying:
    """How fragments are copied; under ``wrap`` that depends on the current setting.

    Attributes:
        overlaps: whether rounds run in the background, so that copies should, too.
        divides: whether the ranks of each host have equal weights.
        host_group: returns the ranks of this host.
        local_device_bytes: as that of ``Arena``.
    """

    overlaps: Callable[[], bool] = lambda: True
    divides: Callable[[], bool] = lambda: False
    host_group: Callable[[], dist.ProcessGroup | None] = lambda: None
    local_device_bytes: Callable[[], int] = lambda: 0


class _Span(NamedTuple):
    """Consecutive values of a tensor."""

    name: str
    in_tensor: slice
    in_buffer: slice

    def of(self, flats: Mapping[str, Tensor]) -> Tensor:
        flat = flats[self.name]
        # Even a view takes torch several microseconds.
        return flat if self.in_tensor == slice(0, flat.numel()) else flat[self.in_tensor]


class _Write(NamedTuple):
    """A flat part of a tensor, and its new values or changes on the host."""

    tensor: Tensor
    flat: Tensor
    values: Tensor


class Tensors(Arena):
    """Tensors of one dtype, on any devices.

    ``flat`` and ``arena[name]`` count as changes of the copy on the host, which go back to the
    tensors; ``read()`` does not.

    Attributes:
        protection: what rounds must leave as it is; by default nothing.
        averages_in_place: whether plain means avoid the copy on the host; equal on all ranks.
    """

    protection = Protection()
    averages_in_place = False

    def __init__(
        self,
        arena: Arena,
        slots: Mapping[str, Slot],
        model: Collection[Slot] | None,
        copying: Copying | None = None,
    ) -> None:
        """Not collective.

        Args:
            arena: the copy on the host.
            slots: the tensor for each of its names.
            model: the tensors of all arenas of the model, which are fetched with one wait. None
                means that there is no copy, and ``arena`` only has a layout and addresses.
        """
        vars(self).update(vars(arena))
        self.has_memory = model is not None
        self._arena = arena
        self._slots = slots
        self._model = model
        self._copying = copying or Copying()
        # One arena is the usual case, which then needs a single pass over the parameters.
        self._own = model if model and len(slots) == len(model) else [*slots.values()]
        self._cpu_views = Views([slots[name] for name in self.names], self.dtype)

    def section(self, names: Sequence[str]) -> Tensors:
        slots = {name: self._slots[name] for name in names if name in self._slots}
        part = Tensors(self._arena.section(names), slots, self._model, self._copying)
        part.protection = self.protection
        return part

    def __contains__(self, name: object) -> bool:
        return name in self._slots

    # The copy on the host

    @property
    def flat(self) -> Array:
        if self._model is not None:
            fetch(self._model)
            fetch(self._own, to_change=True)
        return self._flat

    @flat.setter
    def flat(self, values: ArrayLike) -> None:
        self.flat[...] = values

    def __getitem__(self, name: str) -> Array:
        _ = self.flat
        return super().__getitem__(name)

    def __setitem__(self, name: str, values: ArrayLike) -> None:
        _ = self.flat
        super().__setitem__(name, values)

    def read(self) -> Array:
        if self._model is None:
            return self._download().flat
        fetch(self._model)
        return self._flat

    # All tensors at once

    def average(self, group: Communicator, **options: Any) -> None:
        """Sets the tensors to their mean, with the options of ``allreduce``. Collective."""
        if not self.has_memory:
            self._average_in_pieces(group, options)
        elif self.averages_in_place and not (options.get("codec") or options.get("update")):
            chain = self._cpu_views.chain()
            if chain is None or not claim_for_device(self._own):
                # All ranks must pass a chain, since they compare their calls.
                chain = Chain(self.layout.views(self.flat).values())
            group.allreduce(chain, "mean", **options)
        elif self._can_compress_on_device(group, options):
            self._average_on_device(group, options)
        else:
            group.allreduce(self.flat, "mean", **options)

    def _can_compress_on_device(self, group: Communicator, options: Mapping[str, Any]) -> bool:
        if options.get("codec") is None:
            return False
        device = _accelerator_of(self._slots_of(self).values())
        return device is not None and can_run_on(device, group, options)

    @outside_modes()
    def _average_on_device(self, group: Communicator, options: Mapping[str, Any]) -> None:
        hand_back()
        with ExitStack() as stack:
            slots = self._slots_of(self).values()
            flats = [stack.enter_context(changing(slot.memory, slot.host)) for slot in slots]
            values = torch.cat(flats)
            average_on_device(values, self._flat, group, options)
            torch._foreach_copy_(flats, torch.split(values, [*map(len, flats)]))

    def _average_in_pieces(self, group: Communicator, options: Mapping[str, Any]) -> None:
        for piece in self._pieces():
            values = piece._download()
            group.allreduce(values.flat, "mean", **options)
            upload(self._pairs(values))

    def digest(self) -> str:
        if self.protection.is_stale:
            return f"stale on {self.comm.rank}"
        if self.has_memory:
            return super().digest()
        return "".join(digest_of(piece.read())[:16] for piece in self._pieces())

    @outside_modes()
    def sampled(self, count: int) -> dict[str, Array]:
        slots = self._slots_of(self)
        if self._is_on_host(slots):
            return super().sampled(count)
        flats = (flat_of(slot.memory, slot.host) for slot in slots.values())
        samples = to_host([flat[:: -(-len(flat) // count)].clone() for flat in flats])
        return dict(zip(slots, map(array_on, samples), strict=True))

    def free_device_bytes(self) -> float | None:
        devices = {slot.tensor.device for slot in self._slots.values() if not slot.tensor.is_cpu}
        return min(map(free_bytes, devices), default=None)

    def local_device_bytes(self) -> int:
        return self._copying.local_device_bytes()

    def _download(self) -> FlatArrays:
        values = FlatArrays(self.layout, np.empty(self.layout.count, self.dtype))
        Download(self._pairs(values)).wait()
        return values

    def _pieces(self) -> Iterator[Tensors]:
        names: dict[int, list[str]] = {}
        for name, place in self.layout.parts.items():
            names.setdefault(place.start * self.dtype.itemsize // _PIECE_BYTES, []).append(name)
        return map(self.section, names.values())

    @outside_modes()
    def _pairs(self, part: FlatArrays) -> list[Pair]:
        """Each tensor with its place in a buffer."""
        slots = self._slots_of(part).items()
        return [(slot.memory, slot.form.tensor(part[name])) for name, slot in slots]

    # Fragments

    def can_divide(self) -> bool:
        return self._copying.divides()

    @outside_modes()
    def start_read(self, into: FlatArrays) -> Callable[[], None] | None:
        slots = self._slots_of(into)
        if into.may_stay and self._pack(into, slots):
            return None
        if into.pinnable is not None:
            for device in {slot.device for slot in slots.values()}:
                pin_buffers(into.pinnable, device)
        if self._is_on_host(slots):
            return self.protection.mark(into.flat, super().start_read(into))
        spans = self._spans(into, self.comm.rank)
        if not spans:
            return None
        flats = {name: flat_of(slot.memory, slot.host) for name, slot in slots.items()}
        sources = [span.of(flats) for span in spans]
        if not into.is_divided and all(source.is_cpu for source in sources):
            # One call, which also copies large tensors faster than ``copy_`` does.
            torch.cat(sources, out=tensor_on(into.flat))
            return self.protection.mark(into.flat, None)
        arrays = [into.flat[span.in_buffer] for span in spans] if into.is_divided else [into.flat]
        if not self._copying.overlaps() or _accelerator_of(slots.values()) is None:
            host = tensor_on(into.flat)
            Download(zip(sources, (host[span.in_buffer] for span in spans), strict=True)).wait()
            return self.protection.mark(arrays[0], None)
        copies = [Outgoing(sources, arrays)]
        return self.protection.mark(arrays[0], lambda: copies.pop().wait())

    def _pack(self, into: FlatArrays, slots: Mapping[str, Slot]) -> bool:
        """Copies a fragment within its device; False if a round cannot use it there."""
        topology = self.comm.topology
        spans = self._spans(into, self.comm.rank)
        if not (spans and (topology.most_neighbours == 1 or into.is_divided)):
            return False
        if self._is_on_host(slots) or _accelerator_of(slots.values()) is None:
            return False
        flats = {name: flat_of(slot.memory, slot.host) for name, slot in slots.items()}
        held = topology.held(into.layout.count, self.comm.rank)
        sources = [span.of(flats) for span in spans]
        into.residence = Packed(into, held, sources, self.protection.is_stale)
        return True

    def start_write(
        self, values: FlatArrays, before: Array | None, *, adds: bool = False
    ) -> Callable[[float], None]:
        write_on_host = super().start_write(values, before, adds=adds)
        is_change = adds or before is not None
        slots = self._slots_of(values)
        spans = self._spans(values, self.comm.rank)
        device = _accelerator_of(slots.values())
        packed = values.residence
        incoming: _Source | None = None
        if isinstance(packed, Packed) and before is None and packed.values.device == device:
            incoming = Result(packed)
            # Only its views are used, unless the model moves.
            result = packed.buffer
        else:
            result = values.flat if before is None else values.flat - before
            if device is not None and spans and (is_change or self._copying.overlaps()):
                arrays = [result[s.in_buffer] for s in spans] if values.is_divided else [result]
                incoming = Incoming(device, arrays)

        @outside_modes()
        def finish(mixing: float) -> None:
            if self.has_memory and not claim_for_device(slots.values()):
                if not (is_change and self.protection.is_stale):
                    write_on_host(mixing)
                if incoming is not None and values.pinnable is not None:
                    # The unused upload may still read the buffer, which the next round changes.
                    values.pinnable.wait_for_device()
                return
            with ExitStack() as stack:
                flats = {
                    name: stack.enter_context(changing(slot.memory, slot.host))
                    for name, slot in slots.items()
                }
                host = tensor_on(result)
                writes = [
                    _Write(slots[span.name].tensor, span.of(flats), host[span.in_buffer])
                    for span in spans
                ]
                # The model may have moved to another device since.
                arrived = incoming if _accelerator_of(slots.values()) == device else None
                if arrived is None and values.residence is not None:
                    values.read()
                (self._add if is_change else self._replace)(writes, arrived, mixing)
                if values.is_divided:
                    self._share(values, flats)

        return finish

    def _add(self, writes: Sequence[_Write], incoming: _Source | None, mixing: float) -> None:
        resting, pruned = self._protected()
        flats: list[Tensor] = []
        changes: list[Tensor] = []
        for write in writes:
            change = _on_device(write, incoming)
            if id(write.tensor) in pruned:
                change.masked_fill_(write.flat == 0, 0)
            if id(write.tensor) not in resting:
                flats.append(write.flat)
                changes.append(self.protection.unless_stale(change))
        if not changes:
            return
        if mixing:
            # The factor is rounded as on the host.
            factor = float(self.dtype.type(1 - mixing))
            if incoming is None:
                changes = [*torch._foreach_mul(changes, factor)]
            else:
                torch._foreach_mul_(changes, factor)
        torch._foreach_add_(flats, changes)

    def _replace(self, writes: Sequence[_Write], incoming: _Source | None, mixing: float) -> None:
        resting, pruned = self._protected()
        if incoming is None and not (mixing or pruned):
            upload((flat, values) for tensor, flat, values in writes if id(tensor) not in resting)
            return
        for write in writes:
            result = _on_device(write, incoming)
            if id(write.tensor) in pruned:
                result = result.masked_fill(write.flat == 0, 0)
            if id(write.tensor) not in resting:
                _mix(float(self.dtype.type(mixing)), write.flat, result)

    def _protected(self) -> tuple[Collection[int], Collection[int]]:
        """The ids of the resting and of the pruned tensors."""
        if self.has_memory:
            # Rounds may also work in the copy on the host, so they run within ``preserving``.
            return (), ()
        return self.protection.resting, self.protection.pruned

    def _share(self, part: FlatArrays, flats: Mapping[str, Tensor]) -> None:
        """Gives all ranks of this host the values that each has written. Collective among them."""
        ranks = self.comm.topology.neighbours(self.comm.rank)
        if len(ranks) > 1:
            group = self._copying.host_group()
            for rank in ranks:
                for span in self._spans(part, rank):
                    dist.broadcast(span.of(flats), rank, group)

    def _spans(self, part: FlatArrays, rank: int) -> list[_Span]:
        """The values that a rank has in its buffer, in order."""
        count = part.layout.count
        spans = []
        for held in self.comm.topology.held(count, rank) if part.is_divided else [slice(0, count)]:
            for name, place in part.layout.parts.items():
                start = max(held.start, place.start)
                stop = min(held.stop, place.stop)
                if start < stop:
                    in_tensor = slice(start - place.start, stop - place.start)
                    spans.append(_Span(name, in_tensor, slice(start, stop)))
        return spans

    def _slots_of(self, part: FlatArrays) -> dict[str, Slot]:
        """The tensors of a buffer that have any elements."""
        places = part.layout.parts.items()
        return {name: self._slots[name] for name, place in places if place.stop > place.start}

    def _is_on_host(self, slots: Mapping[str, Slot]) -> bool:
        """Whether the copy on the host has the newest values of these."""
        return self.has_memory and is_fetched(slots.values())


def _accelerator_of(slots: Collection[Slot]) -> torch.device | None:
    """The accelerator with all these tensors; None if there is none."""
    device, *others = {slot.device for slot in slots} or [torch.device("cpu")]
    return None if others or device.type == "cpu" else device


def _on_device(write: _Write, incoming: _Source | None) -> Tensor:
    """The values of a write on its tensor's device; ``incoming`` has those of all in order."""
    if incoming is not None:
        return incoming.take(write.flat)
    return write.values if write.flat.is_cpu else to_device([write.values], [write.flat.device])[0]


def _mix(mixing: float, parameter: Tensor, result: Tensor) -> None:
    """Rounds after each operation, as the host does; ``lerp`` would give other bits."""
    if mixing:
        parameter.sub_(result).mul_(mixing).add_(result)
    else:
        parameter.copy_(result)
