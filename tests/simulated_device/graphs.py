"""Stands in for ``torch.cuda.CUDAGraph``: it records nothing, but refuses what CUDA refuses.

A capture fails if its thread waits for the device, or pins or unpins memory. In the default mode,
"global", it also fails if any other thread does, or copies between host and device: CUDA refuses
the calls with which torch allocates and reuses the pinned memory of such a copy.
"""

from __future__ import annotations

import threading
from collections.abc import Callable
from typing import ClassVar

import torch


class Graph:
    """
    Attributes:
        counters: returns those of the device.
        registrations: the thread of each call that has pinned or unpinned existing memory.
    """

    counters: Callable[[], dict[str, int]]
    registrations: ClassVar[list[int]] = []
    _streams: ClassVar[list[torch.Stream]] = []

    def capture_begin(self, pool: object = None, capture_error_mode: str = "global") -> None:
        self._is_global = capture_error_mode == "global"
        self._before = self._unsafe_calls()
        self._streams.append(torch.accelerator.current_stream())

    def capture_end(self) -> None:
        self._streams.remove(torch.accelerator.current_stream())
        if self._unsafe_calls() != self._before:
            raise RuntimeError("sim: operation not permitted when stream is capturing")

    def _unsafe_calls(self) -> int:
        if self._is_global:
            counters = Graph.counters()
            return counters["syncs"] + counters["copies"] + len(self.registrations)
        return Graph.counters()["waits"] + self.registrations.count(threading.get_ident())

    @classmethod
    def is_current_stream_capturing(cls) -> bool:
        return bool(cls._streams) and torch.accelerator.current_stream() in cls._streams
