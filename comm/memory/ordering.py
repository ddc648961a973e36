"""Counters in shared memory that announce data to other processes.

A process that sees a counter's new value must also see what was written before it. The kernels use
atomic operations for that. Without them, x86 keeps this order by itself, and other processors get a
fence.
"""

from __future__ import annotations

import platform
import threading

from .. import native

_KEEPS_ORDER = platform.machine() in ("x86_64", "i686")
_FENCE = threading.local()


def publish(counter: memoryview, value: int) -> None:
    """Sets a counter, a view of one 64-bit integer, after all earlier reads and writes."""
    if native.kernels:
        native.kernels.publish(counter, value)
        return
    if not _KEEPS_ORDER:
        _fence()
    counter[0] = value


def all_reached(counters: tuple[memoryview, ...], value: int) -> bool:
    """Whether all counters have at least this value; if so, their data can be read."""
    if native.kernels:
        return native.kernels.all_reached(counters, value)
    for counter in counters:
        if counter[0] < value:
            return False
    if not _KEEPS_ORDER:
        _fence()
    return True


def _fence() -> None:
    """Earlier accesses cannot pass the release of a lock, nor later ones the next acquisition."""
    if not hasattr(_FENCE, "lock"):
        _FENCE.lock = threading.Lock()
        _FENCE.lock.acquire()
    _FENCE.lock.release()
    _FENCE.lock.acquire()
