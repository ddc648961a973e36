"""``Weights``: the program's tensors as an arena, without moving them and without a copy."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

import numpy as np
import torch
from torch import Tensor

from localsgd.arrays import Arena, FlatArrays, Layout
from localsgd.checks import digest_of
from localsgd.comm.contract import Array, Communicator
from localsgd.comm.cores import elementwise
from localsgd.torch.arrays import local_of
from localsgd.torch.arrays.forms import Form, array_on, tensor_on
from localsgd.torch.comm import outside_modes
from localsgd.torch.device import Download, to_host, upload
from localsgd.torch.device.arena import free_bytes
from localsgd.torch.device.flat import changing, flat_of
from localsgd.torch.device.side_stream import Incoming, Outgoing

# Work on the whole model copies about this much of it to the host at a time.
_PIECE_BYTES = 128 << 20


@dataclass
class Protection:
    """What rounds must leave as it is.

    Attributes:
        resting: the names of tensors that get no results.
        pruned: the names of those whose zeros stay.
        is_stale: a boolean on the tensors' device. While it is true, results are dropped, and this
            rank sends NaN. So the next round fails on all ranks, without any message or wait.
    """

    resting: Collection[str] = ()
    pruned: Collection[str] = ()
    is_stale: Tensor | None = None


class _Entry:
    """A tensor, whose elements keep their first order in buffers."""

    def __init__(self, tensor: Tensor) -> None:
        self.tensor, self.form = tensor, Form.of(local_of(tensor))
        self.host = torch.empty_permuted(self.form.shape, self.form.order, device="meta")

    @property
    def memory(self) -> Tensor:
        """Its values; autograd does not notice changes to them."""
        if not self.form.fits(values := local_of(self.tensor).data):
            raise ValueError(
                f"a parameter must stay {self.form} during training, got {Form.of(values)}: "
                "convert the model before you pass it to DistributedDataParallel"
            )
        return values


class Weights(Arena):
    """Tensors of one dtype, which fragments read and write wherever they are.

    Attributes:
        overlaps: whether rounds run in the background, so that copies should, too.
    """

    has_memory = False

    def __init__(
        self,
        tensors: Mapping[str, Tensor],
        comm: Communicator,
        protection: Protection,
        overlaps: Callable[[], bool],
    ) -> None:
        self._entries = {name: _Entry(tensor) for name, tensor in tensors.items()}
        forms = [entry.form for entry in self._entries.values()]
        layout = Layout(tuple(tensors), tuple(it.array_shape for it in forms), forms[0].array_dtype)
        # The engine recognizes parameters by their addresses. These pages are never touched.
        addresses = np.empty(layout.count, layout.dtype)
        addresses.flags.writeable = False
        FlatArrays.__init__(self, layout, addresses)
        self._comm, self._grad, self.trainers = comm, None, {}
        self._protection, self.overlaps = protection, overlaps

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

    def average(self, group: Communicator, **options: Any) -> None:
        """Sets the tensors to their exact mean, with the options of ``allreduce``. Collective."""
        for piece in self._pieces():
            values = piece._copy()
            group.allreduce(values.flat, "mean", **options)
            upload(self._pairs(values).values())

    def start_read(self, into: FlatArrays) -> Callable[[], None] | None:
        entries, is_stale = [*self._filled(into).values()], self._protection.is_stale
        if not self.overlaps() or _device_of(entries) is None:
            Download(self._pairs(into).values()).wait()
            if is_stale:
                into.flat[:1] = np.nan
            return None
        outgoing = Outgoing(entries)
        flag = None if is_stale is None else Outgoing([_Entry(is_stale)])

        def finish() -> None:
            elementwise(np.copyto, into.flat, outgoing.wait().view(into.dtype))
            if flag is not None and flag.wait().any():
                into.flat[:1] = np.nan

        return finish

    def start_write(
        self, values: FlatArrays, before: Array | None, *, adds: bool = False
    ) -> Callable[[float], None]:
        if not adds and before is None:
            return lambda mixing: self._replace(values)
        entries = self._filled(values)
        change = values.flat if before is None else values.flat - before
        device, incoming = _device_of(entries.values()), None
        if device is not None:
            as_bytes = change.view(np.uint8)
            incoming = Incoming(device, change.nbytes, lambda it: np.copyto(it, as_bytes))

        @outside_modes()
        def finish(mixing: float) -> None:
            if incoming is not None:
                names = iter(entries)
                incoming.blend([*entries.values()], lambda *both: self._add(next(names), *both))
                return
            for name, entry in entries.items():
                with changing(entry.memory, entry.host) as flat:
                    self._add(name, flat, tensor_on(change[values.slice_of(name)]).to(flat.device))

        return finish

    def _add(self, name: str, flat: Tensor, change: Tensor) -> None:
        protection, is_stale = self._protection, self._protection.is_stale
        if is_stale is not None and (not is_stale.is_cpu or is_stale):
            change.masked_fill_(is_stale.to(flat.device), 0)
        if name in protection.pruned:
            change.masked_fill_(flat == 0, 0)
        if name not in protection.resting:
            flat.add_(change)

    @outside_modes()
    def _replace(self, values: FlatArrays) -> None:
        pairs, protection = self._pairs(values), self._protection
        for name in pairs.keys() & protection.pruned:
            tensor, new = pairs[name]
            pairs[name] = tensor, new.clone().masked_fill_(to_host([tensor == 0])[0], 0)
        upload(pair for name, pair in pairs.items() if name not in protection.resting)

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
    overlaps: Callable[[], bool] = bool,
) -> tuple[Weights, ...]:
    """An arena for each dtype; not collective."""
    by_dtype: dict[np.dtype[Any], dict[str, Tensor]] = {}
    for name, tensor in tensors.items():
        by_dtype.setdefault(Form.of(local_of(tensor)).array_dtype, {})[name] = tensor
    protection = protection or Protection()
    return tuple(Weights(it, comm, protection, overlaps) for it in by_dtype.values())


def _device_of(entries: Collection[_Entry]) -> torch.device | None:
    """The accelerator with all these tensors; None if there is none."""
    device, *others = {entry.tensor.device for entry in entries} or [torch.device("cpu")]
    return None if others or device.type == "cpu" else device
