"""Keeps localsgd's threads and finalizers away from the device while a graph is captured.

By default, CUDA ends a capture with an error if any thread of the process waits for the device.
"""

from __future__ import annotations

import threading
from collections.abc import Callable
from functools import cache
from typing import Any
from weakref import WeakSet

from localsgd.comm.support.patches import Feature, Function, has
from localsgd.comm.waiting import Background

_CAPTURES = Feature(
    "capturing CUDA graphs during training",
    lost="a round in the background or the garbage collector can break the capture of a graph",
)
_GRAPH_CLASSES = ["torch.cuda:CUDAGraph"]
if has("torch.accelerator", "Graph"):
    _GRAPH_CLASSES.append("torch.accelerator:Graph")

# The garbage collector may run a finalizer in a thread that holds it.
_LOCK = threading.RLock()
_CAPTURING: WeakSet[Any] = WeakSet()
_POSTPONED: list[Callable[[], None]] = []


@cache
def watch_captures() -> None:
    """Call it before a thread or a finalizer may use a device."""
    _CAPTURES.use()


def run_outside_captures(call: Callable[[], None]) -> None:
    """Calls a function now, or at the end of the captures that are in progress."""
    with _LOCK:
        _POSTPONED.append(call)
        _run_postponed()


def _run_postponed() -> None:
    while _POSTPONED and not _CAPTURING:
        _POSTPONED.pop()()


def _begin(original: Function, graph: Any, *arguments: Any, **named: Any) -> None:
    mode = named.get("capture_error_mode", getattr(graph, "capture_error_mode", None))
    # These modes allow other threads. torch.compile uses one, also within a backward pass.
    if mode not in ("thread_local", "relaxed"):
        Background.wait_for_all()
    with _LOCK:
        original(graph, *arguments, **named)
        _CAPTURING.add(graph)


def _end(original: Function, graph: Any) -> None:
    try:
        original(graph)
    finally:
        with _LOCK:
            _CAPTURING.discard(graph)
            _run_postponed()


for _owner in _GRAPH_CLASSES:
    _CAPTURES.patch(_owner, "capture_begin")(_begin)
    _CAPTURES.patch(_owner, "capture_end")(_end)
