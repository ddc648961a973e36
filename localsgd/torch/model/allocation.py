"""Makes memory on the host faster: freed gradients keep theirs.

Each step frees its gradients and allocates them again. On the CPU, glibc returns such large blocks
to the kernel, which then has to provide and clear every page again; ``benchmarks/malloc.py``
measures that. With other thresholds, glibc keeps blocks up to a size limit. Larger ones, such as
those of data sets and checkpoints, are still returned.

Source: mallopt(3) of the Linux manual.
"""

from __future__ import annotations

import ctypes
import os
import platform
from collections.abc import Mapping
from functools import cache

_TRIM_THRESHOLD, _MMAP_THRESHOLD = -1, -3
_NEVER, _LARGEST_THRESHOLD = -1, 32 << 20

_SETTINGS = (
    "MALLOC_TRIM_THRESHOLD_",
    "MALLOC_TOP_PAD_",
    "MALLOC_MMAP_THRESHOLD_",
    "MALLOC_MMAP_MAX_",
)
_OTHER_ALLOCATORS = ("jemalloc", "tcmalloc", "mimalloc")


@cache
def keep_freed_memory() -> None:
    """Sets the thresholds of glibc's malloc, once.

    Does nothing with another malloc, or if the user has configured it (``has_setting``).
    """
    if not _is_glibc() or has_setting(os.environ):
        return
    libc = ctypes.CDLL(None)
    # Both are needed: blocks above the first threshold are returned when they are freed, smaller
    # ones when they are at the end of the heap.
    libc.mallopt(_MMAP_THRESHOLD, _LARGEST_THRESHOLD)
    libc.mallopt(_TRIM_THRESHOLD, _NEVER)


def return_freed_memory() -> None:
    """Returns what glibc's malloc keeps, such as that of a temporary copy of a model."""
    if _is_glibc():
        ctypes.CDLL(None).malloc_trim(0)


@cache
def _is_glibc() -> bool:
    return platform.libc_ver()[0] == "glibc"


def has_setting(environment: Mapping[str, str]) -> bool:
    """Whether the user has configured malloc, or loaded another one."""
    return (
        any(name in environment for name in _SETTINGS)
        or "glibc.malloc." in environment.get("GLIBC_TUNABLES", "")
        or any(name in environment.get("LD_PRELOAD", "") for name in _OTHER_ALLOCATORS)
    )
