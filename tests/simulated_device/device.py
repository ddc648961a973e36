"""Installs the device in torch's slot for outside vendors, with its settings and counters."""

from __future__ import annotations

import ctypes
import math
import threading
import types
from collections.abc import Iterator
from contextlib import contextmanager, nullcontext
from functools import cache
from typing import Any

import torch

from simulated_device import collectives
from simulated_device.compiling import compiled
from simulated_device.graphs import Graph

NAME, DEVICES = "sim", 4

# In the order of ``enum Counter``. Those of the current device, unless they say otherwise.
COUNTERS = (
    "to_device",  # bytes
    "to_host",  # bytes
    "pageable",  # those of both that were not in pinned memory
    "aside",  # those of both that were copied by another stream than the default one
    "copies",  # between host and device
    "syncs",  # calls in which any thread of the host waits for the device
    "kernels",
    "races",  # copies to the device whose source changed before they happened
    "memory",  # bytes on the device now
    "peak",  # and at most, since ``counting`` began
    "waits",  # calls in which this thread waits for any device
    "pinned",  # bytes of the whole process now
    "devices",  # a bit for each device on which the process has allocated or pinned something
)


class Simulation:
    """The settings and counters of the device."""

    def __init__(self, library: ctypes.CDLL) -> None:
        library.sim_count.restype = ctypes.c_int64
        library.sim_pin.argtypes = [ctypes.c_void_p, ctypes.c_size_t]
        library.sim_unpin.argtypes = [ctypes.c_void_p]
        self._library = library
        # Registrations end when these objects are freed.
        self._kept: list[Any] = []

    def configure(
        self,
        *,
        eager: bool = False,
        pageable: str = "staged",
        registers: str = "yes",
        link_bytes_per_s: float = math.inf,
    ) -> None:
        """Sets the behavior of all devices; without arguments, to that of CUDA.

        Args:
            eager: runs everything at once. An error that stays is not a missing wait.
            pageable: "late" defers copies of pageable memory, too, as other vendors may.
            registers: whether existing memory can be pinned, as by ``cudaHostRegister``: "yes",
                "no" if there is no such function, or "refuses", after which the next kernel raises.
            link_bytes_per_s: the rate of collectives between devices.
        """
        collectives.Link.bytes_per_s = link_bytes_per_s
        self._library.sim_configure(eager, {"staged": False, "late": True}[pageable])
        module = vars(torch.get_device_module(NAME))
        module.pop("cudart", None)
        if registers != "no":
            register = {"yes": self.pin, "refuses": lambda *_: self._library.sim_refuse()}[
                registers
            ]
            module["cudart"] = lambda: types.SimpleNamespace(
                cudaHostRegister=register, cudaHostUnregister=self.unpin
            )

    def counters(self) -> dict[str, int]:
        """The values of all ``COUNTERS``."""
        return {name: self._library.sim_count(index) for index, name in enumerate(COUNTERS)}

    @contextmanager
    def counting(self) -> Iterator[dict[str, int]]:
        """Afterwards the result has what the block added; ``peak`` is above the memory before."""
        torch.accelerator.reset_peak_memory_stats()
        before, used = self.counters(), dict[str, int]()
        try:
            yield used
        finally:
            used.update({name: now - before[name] for name, now in self.counters().items()})

    def pin(self, address: int, nbytes: int, flags: int = 0) -> int:
        """Like ``cudaHostRegister``: 0, or 1 if some of the memory is pinned already."""
        Graph.registrations.append(threading.get_ident())
        return int(self._library.sim_pin(address, nbytes))

    def unpin(self, address: int) -> int:
        """Like ``cudaHostUnregister``."""
        Graph.registrations.append(threading.get_ident())
        return int(self._library.sim_unpin(address))


@contextmanager
def _on(stream: torch.Stream | None) -> Iterator[None]:
    with nullcontext() if stream is None else stream:
        yield


def _module() -> types.ModuleType:
    """``torch.sim``, with those members of ``torch.cuda`` that torch itself asks for."""
    accelerator, module = torch.accelerator, types.ModuleType(f"torch.{NAME}")
    vars(module).update(
        Stream=torch.Stream,
        Event=torch.Event,
        stream=_on,
        device=lambda device: accelerator.device_index(torch.device(device).index),
        current_stream=accelerator.current_stream,
        set_stream=accelerator.set_stream,
        synchronize=accelerator.synchronize,
        current_device=accelerator.current_device_index,
        set_device=accelerator.set_device_index,
        is_current_stream_capturing=Graph.is_current_stream_capturing,
        empty_cache=lambda: None,
        device_count=lambda: DEVICES,
        is_available=lambda: True,
        is_initialized=lambda: True,
        _is_in_bad_fork=lambda: False,
        get_amp_supported_dtype=lambda: [torch.bfloat16, torch.float16],
        manual_seed_all=lambda seed: None,  # it uses the CPU's generator
        get_rng_state=lambda device=None: torch.get_rng_state(),
        set_rng_state=lambda state, device=None: torch.set_rng_state(state),
    )
    return module


def _linear_in_autocast(*tensors: torch.Tensor | None) -> torch.Tensor:
    dtype = torch.get_autocast_dtype(NAME)
    with torch.autocast(NAME, enabled=False):
        return torch.nn.functional.linear(*(t if t is None else t.to(dtype) for t in tensors))


def _can_swap_data(one: torch.Tensor, other: torch.Tensor) -> bool:
    """Without this, ``model.to`` would make new parameters, which it does not do for CUDA."""
    return all(t.layout is torch.strided and t.device.type in ("cpu", NAME) for t in (one, other))


@cache
def install() -> Simulation:
    """Makes "sim" the accelerator of this process, which cannot be undone."""
    torch.utils.rename_privateuse1_backend(NAME)
    library = ctypes.CDLL(str(compiled(DEVICES)))
    library.sim_install()
    torch._register_device_module(NAME, _module())
    torch.utils.generate_methods_for_privateuse1_backend()
    aten = torch.library.Library("aten", "IMPL")
    aten.impl("linear", _linear_in_autocast, "AutocastPrivateUse1")
    for key in ("PrivateUse1", "AutogradPrivateUse1"):
        aten.impl("_has_compatible_shallow_copy_type", _can_swap_data, key)
    simulation = Simulation(library)
    simulation._kept += [aten, collectives.register(NAME)]
    simulation.configure()
    Graph.counters = simulation.counters
    torch.cuda.CUDAGraph = Graph
    return simulation
