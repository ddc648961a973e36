"""``TensorArena``: what an averager gets of torch's parameters, wherever they are."""

from __future__ import annotations

import math
from collections.abc import Callable, Collection, Mapping, Sequence
from typing import Any

import numpy as np
import torch
from numpy.typing import ArrayLike
from torch import Tensor

from localsgd.arrays import Arena, FlatArrays
from localsgd.comm.communicator import Array
from localsgd.torch.device.access import Slot, claim_for_device, fetch, is_fetched
from localsgd.torch.device.flat import changing, flat_of
from localsgd.torch.device.protection import Protection
from localsgd.torch.device.side_stream import Incoming, Outgoing
from localsgd.torch.device.transfers import to_host
from localsgd.torch.distributed import outside_modes


class TensorArena(Arena):
    """An arena that fetches its parameters from their devices as soon as its values are used.

    So no averager can forget a copy. ``flat`` and ``arena[name]`` count as changes, which are
    copied back; ``read()`` does not. Fragments bypass the arena's memory.

    Attributes:
        protection: says whether the parameters are stale; by default they never are.
    """

    protection = Protection()

    def __init__(self, arena: Arena, slots: Mapping[str, Slot], model: Collection[Slot]) -> None:
        """Not collective.

        Args:
            arena: the memory on the host.
            slots: the parameter for each of its names.
            model: the parameters of all arenas of the model, which are fetched with one wait.
        """
        vars(self).update(vars(arena))
        self._arena, self._slots, self._model = arena, slots, model
        # One arena is the usual case, which then needs a single pass over the parameters.
        self._own = model if len(slots) == len(model) else [*slots.values()]

    @property
    def flat(self) -> Array:
        fetch(self._model)
        fetch(self._own, to_change=True)
        return self._flat

    @flat.setter
    def flat(self, values: ArrayLike) -> None:
        self.flat[...] = values

    def read(self) -> Array:
        fetch(self._model)
        return self._flat

    def __getitem__(self, name: str) -> Array:
        _ = self.flat
        return super().__getitem__(name)

    def __setitem__(self, name: str, values: ArrayLike) -> None:
        _ = self.flat
        super().__setitem__(name, values)

    def __contains__(self, name: object) -> bool:
        return name in self._slots

    def sampled(self, count: int) -> dict[str, Array]:
        slots = {name: self._slots[name] for name in self.names if self._slots[name].host.numel()}
        if _device_of([*slots.values()]) is None or is_fetched(slots.values()):
            return super().sampled(count)
        with outside_modes():
            flats = (flat_of(slot.memory, slot.host) for slot in slots.values())
            found = to_host([flat[:: -(-len(flat) // count)].clone() for flat in flats])
        values = (it.view(torch.uint8).numpy().view(self.dtype) for it in found)
        return dict(zip(slots, values, strict=True))

    def free_device_bytes(self) -> float | None:
        devices = {slot.tensor.device for slot in self._slots.values() if not slot.tensor.is_cpu}
        return min(map(free_bytes, devices), default=None)

    def section(self, names: Sequence[str]) -> Arena:
        slots = {name: self._slots[name] for name in names if name in self._slots}
        return TensorArena(self._arena.section(names), slots, self._model)

    def start_read(self, into: FlatArrays) -> Callable[[], None] | None:
        slots = self._slots_of(into)
        device = _device_of(slots)
        if device is None or is_fetched(slots):
            return self.protection.mark(into.flat, super().start_read(into))
        with outside_modes():
            flats = [flat_of(slot.memory, slot.host) for slot in slots]
            if device.type == "cpu":
                torch.cat(
                    flats, out=torch.from_numpy(into.flat.view(np.uint8)).view(flats[0].dtype)
                )
                return self.protection.mark(into.flat, None)
            return self.protection.mark(into.flat, Outgoing(flats, [into.flat]).wait)

    def digest(self) -> str:
        return f"stale on {self.comm.rank}" if self.protection.is_stale else super().digest()

    def start_write(
        self, values: FlatArrays, before: Array | None, *, adds: bool = False
    ) -> Callable[[float], None]:
        slots, write = self._slots_of(values), super().start_write(values, before, adds=adds)

        def on_host(mixing: float) -> None:
            if not ((adds or before is not None) and self.protection.is_stale):
                write(mixing)

        device = _device_of(slots)
        if device is None:
            return on_host
        incoming = Incoming(device, [values.flat if before is None else values.flat - before])

        @outside_modes()
        def finish(mixing: float) -> None:
            if _device_of(slots) != device or not claim_for_device(slots):
                on_host(mixing)
                return
            for slot in slots:
                with changing(slot.memory, slot.host) as flat:
                    if adds or before is not None:
                        change = self.protection.unless_stale(incoming.take(flat))
                        flat.add_(share_of(change, mixing, values.dtype))
                    else:
                        _mix(float(values.dtype.type(mixing)), flat, incoming.take(flat))

        return finish

    def _slots_of(self, part: FlatArrays) -> list[Slot]:
        return [self._slots[name] for name, it in part.layout.parts.items() if it.stop > it.start]


def free_bytes(device: torch.device) -> float:
    """Infinity if the vendor does not say."""
    module = torch.get_device_module(device)
    if not hasattr(module, "mem_get_info"):
        return math.inf
    # Between steps, torch's cache also has the memory that activations will need again.
    unused = module.memory_reserved(device) - module.max_memory_allocated(device)
    return float(module.mem_get_info(device)[0] + max(0, unused))


def share_of(change: Tensor, mixing: float, dtype: np.dtype[Any]) -> Tensor:
    """``(1 - mixing) · change`` in place, rounded as the host rounds arrays of this dtype."""
    return change.mul_(float(dtype.type(1 - mixing))) if mixing else change


def _device_of(slots: Sequence[Slot]) -> torch.device | None:
    """The device with all these parameters; None if there is none."""
    if not slots:
        return None
    device = slots[0].tensor.device
    return device if all(slot.tensor.device == device for slot in slots) else None


def _mix(mixing: float, parameter: Tensor, result: Tensor) -> None:
    """Rounds after each operation, as the host does; ``lerp`` would give other bits."""
    if mixing:
        parameter.sub_(result).mul_(mixing).add_(result)
    else:
        parameter.copy_(result)
