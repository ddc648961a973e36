"""``Weights``: the program's tensors as an arena, without moving them and without a copy.

The ranks of a host average their gradients, so they have equal weights. In a compressed round each
therefore copies only its part of them to the host, and sends the result to the other devices.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextlib import ExitStack
from dataclasses import dataclass
from typing import Any, NamedTuple

import numpy as np
import torch
import torch.distributed as dist
from torch import Tensor

from localsgd.arrays import Arena, FlatArrays, Layout
from localsgd.checks import digest_of
from localsgd.comm.communicator import Array, Communicator
from localsgd.torch.device import Download, to_host, upload
from localsgd.torch.device.arena import free_bytes
from localsgd.torch.device.flat import changing, flat_of
from localsgd.torch.device.protection import Protection
from localsgd.torch.device.side_stream import Incoming, Outgoing
from localsgd.torch.distributed import outside_modes
from localsgd.torch.model import local_of
from localsgd.torch.model.layouts import Form, array_on, tensor_on

# Work on the whole model copies about this much of it to the host at a time.
_PIECE_BYTES = 32 << 20


@dataclass(frozen=True)
class Copying:
    """How fragments are copied, which depends on the current setting.

    Attributes:
        overlaps: whether rounds run in the background, so that copies should, too.
        divides: whether the ranks of each host have equal weights.
        host_group: returns the ranks of this host.
        local_device_bytes: as that of ``Arena``.
    """

    overlaps: Callable[[], bool] = bool
    divides: Callable[[], bool] = bool
    host_group: Callable[[], dist.ProcessGroup | None] = lambda: None
    local_device_bytes: Callable[[], int] = lambda: 0


class _Entry:
    """A tensor, whose elements keep their first order in buffers."""

    def __init__(self, tensor: Tensor) -> None:
        self.tensor, self.form = tensor, Form.of(local_of(tensor))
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


class _Span(NamedTuple):
    """Consecutive values of a tensor."""

    name: str
    in_tensor: slice
    in_buffer: slice

    def of(self, flats: Mapping[str, Tensor]) -> Tensor:
        flat = flats[self.name]
        # Even a view takes torch several microseconds.
        return flat if self.in_tensor == slice(0, flat.numel()) else flat[self.in_tensor]


class Weights(Arena):
    """Tensors of one dtype, which fragments read and write wherever they are."""

    has_memory = False

    def __init__(
        self,
        tensors: Mapping[str, Tensor],
        comm: Communicator,
        protection: Protection,
        copying: Copying,
    ) -> None:
        self._entries = {name: _Entry(tensor) for name, tensor in tensors.items()}
        forms = [entry.form for entry in self._entries.values()]
        layout = Layout(tuple(tensors), tuple(it.array_shape for it in forms), forms[0].array_dtype)
        # The engine recognizes parameters by their addresses. These pages are never touched.
        addresses = np.empty(layout.count, layout.dtype)
        addresses.flags.writeable = False
        FlatArrays.__init__(self, layout, addresses)
        self._comm, self._grad, self.trainers = comm, None, {}
        self._protection, self._copying = protection, copying

    def can_divide(self) -> bool:
        return self._copying.divides()

    def section(self, names: Sequence[str]) -> Weights:
        part = Weights.__new__(Weights)
        vars(part).update(vars(self), **vars(super().section(names)))
        return part

    def read(self) -> Array:
        return self._copy().flat

    def digest(self) -> str:
        is_stale = bool(self._protection.is_stale)
        digests = [digest_of(piece.read())[:16] for piece in self._pieces()]
        return f"stale on {self.comm.rank}" if is_stale else "".join(digests)

    @outside_modes()
    def sampled(self, count: int) -> dict[str, Array]:
        entries = self._filled(self)
        flats = (flat_of(entry.memory, entry.host) for entry in entries.values())
        found = to_host([flat[:: -(-len(flat) // count)].clone() for flat in flats])
        return dict(zip(entries, map(array_on, found), strict=True))

    def free_device_bytes(self) -> float | None:
        devices = {entry.tensor.device for entry in self._entries.values()}
        return min((free_bytes(it) for it in devices if it.type != "cpu"), default=None)

    def local_device_bytes(self) -> int:
        return self._copying.local_device_bytes()

    def average(self, group: Communicator, **options: Any) -> None:
        """Sets the tensors to their exact mean, with the options of ``allreduce``. Collective."""
        for piece in self._pieces():
            values = piece._copy()
            group.allreduce(values.flat, "mean", **options)
            upload(self._pairs(values).values())

    @outside_modes()
    def start_read(self, into: FlatArrays) -> Callable[[], None] | None:
        entries = self._filled(into)
        flats = {name: flat_of(it.memory, it.host) for name, it in entries.items()}
        spans = self._spans(into, self.comm.rank)
        sources = [span.of(flats) for span in spans]
        if not spans:
            return None
        if not into.is_divided and all(source.is_cpu for source in sources):
            # One call, which also copies large tensors faster than ``copy_`` does.
            torch.cat(sources, out=tensor_on(into.flat))
            return self._protection.mark(into.flat, None)
        arrays = [into.flat[it.in_buffer] for it in spans]
        if not self._copying.overlaps() or _device_of(entries.values()) is None:
            host = tensor_on(into.flat)
            Download(zip(sources, (host[span.in_buffer] for span in spans), strict=True)).wait()
            return self._protection.mark(arrays[0], None)
        copies = [Outgoing(sources, arrays)]
        return self._protection.mark(arrays[0], lambda: copies.pop().wait())

    def start_write(
        self, values: FlatArrays, before: Array | None, *, adds: bool = False
    ) -> Callable[[float], None]:
        entries, spans = self._filled(values), self._spans(values, self.comm.rank)
        result = values.flat if before is None else values.flat - before
        arrays, adds = [result[it.in_buffer] for it in spans], adds or before is not None
        device = _device_of(entries.values()) if adds and spans else None
        incoming = None if device is None else Incoming(device, arrays)

        @outside_modes()
        def finish(mixing: float) -> None:
            with ExitStack() as stack:
                flats = {
                    name: stack.enter_context(changing(entry.memory, entry.host))
                    for name, entry in entries.items()
                }
                host = tensor_on(result)
                own = [(span.name, span.of(flats), host[span.in_buffer]) for span in spans]
                if adds:
                    self._add(own, incoming, mixing)
                else:
                    self._replace(own)
                if values.is_divided:
                    self._share(values, flats)

        return finish

    def _spans(self, part: FlatArrays, rank: int) -> list[_Span]:
        """The values that a rank has in its buffer, in order."""
        count, found = part.layout.count, []
        for held in self.comm.topology.held(count, rank) if part.is_divided else [slice(0, count)]:
            for name, place in part.layout.parts.items():
                start, stop = max(held.start, place.start), min(held.stop, place.stop)
                if start < stop:
                    in_tensor = slice(start - place.start, stop - place.start)
                    found.append(_Span(name, in_tensor, slice(start, stop)))
        return found

    def _share(self, part: FlatArrays, flats: Mapping[str, Tensor]) -> None:
        """Gives all ranks of this host the values that each has written. Collective among them."""
        ranks = self.comm.topology.neighbours(self.comm.rank)
        if len(ranks) > 1:
            group = self._copying.host_group()
            for rank in ranks:
                for span in self._spans(part, rank):
                    dist.broadcast(span.of(flats), rank, group)

    def _add(
        self, own: Sequence[tuple[str, Tensor, Tensor]], incoming: Incoming | None, mixing: float
    ) -> None:
        """Gets names, flat parts of their tensors, and changes on the host or in ``incoming``."""
        protection = self._protection
        flats: list[Tensor] = []
        changes: list[Tensor] = []
        for name, flat, new in own:
            key = id(self._entries[name].tensor)
            change = new.to(flat.device) if incoming is None else incoming.take(flat)
            if key in protection.pruned:
                change.masked_fill_(flat == 0, 0)
            if key not in protection.resting:
                flats.append(flat)
                changes.append(protection.unless_stale(change))
        if changes and mixing:
            # The factor is rounded as on the host.
            torch._foreach_mul_(changes, float(self.dtype.type(1 - mixing)))
        if changes:
            torch._foreach_add_(flats, changes)

    def _replace(self, own: Sequence[tuple[str, Tensor, Tensor]]) -> None:
        """Gets names, flat parts of their tensors, and new values on the host."""
        pruned, resting = self._protection.pruned, self._protection.resting
        with_ids = ((id(self._entries[name].tensor), flat, new) for name, flat, new in own)
        upload(
            (flat, new.masked_fill(to_host([flat == 0])[0], 0) if key in pruned else new)
            for key, flat, new in with_ids
            if key not in resting
        )

    def _copy(self) -> FlatArrays:
        values = FlatArrays(self.layout, np.empty(self.layout.count, self.dtype))
        Download(self._pairs(values).values()).wait()
        return values

    def _pieces(self) -> Iterator[Weights]:
        names: dict[int, list[str]] = {}
        for name, place in self.layout.parts.items():
            names.setdefault(place.start * self.dtype.itemsize // _PIECE_BYTES, []).append(name)
        return map(self.section, names.values())

    @outside_modes()
    def _pairs(self, part: FlatArrays) -> dict[str, tuple[Tensor, Tensor]]:
        """Each tensor with its place in a buffer."""
        entries = self._filled(part).items()
        return {name: (entry.memory, entry.form.tensor(part[name])) for name, entry in entries}

    def _filled(self, part: FlatArrays) -> dict[str, _Entry]:
        return {name: self._entries[name] for name, view in part.items() if view.size}


def weights_of(
    tensors: Mapping[str, Tensor],
    comm: Communicator,
    protection: Protection | None = None,
    copying: Copying | None = None,
) -> tuple[Weights, ...]:
    """An arena for each dtype; not collective."""
    by_dtype: dict[np.dtype[Any], dict[str, Tensor]] = {}
    for name, tensor in tensors.items():
        by_dtype.setdefault(Form.of(local_of(tensor)).array_dtype, {})[name] = tensor
    protection = protection or Protection()
    return tuple(Weights(it, comm, protection, copying or Copying()) for it in by_dtype.values())


def _device_of(entries: Collection[_Entry]) -> torch.device | None:
    """The accelerator with all these tensors; None if there is none."""
    device, *others = {entry.device for entry in entries} or [torch.device("cpu")]
    return None if others or device.type == "cpu" else device
