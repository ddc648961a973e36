"""Starts Open MPI without its TCP transport where a job has no use for it.

That transport listens on all interfaces, whichever it uses. On one host, it serves only ranks that
cannot share memory, and processes that a job spawns through MPI.
"""

from __future__ import annotations

import os
import shutil
import sys
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from .settings import LOOPBACK, NETWORKS, OPEN_MPI, SEGMENTS

_TRANSPORTS = "OMPI_MCA_btl"
# Open MPI shares no memory unless a segment of 16 MiB fits its folder.
_LEAST_FREE_BYTES = 32 << 20


@contextmanager
def tcp_only_if_needed() -> Iterator[None]:
    """Start MPI in this block, in a job that neither replaces ranks nor has imported mpi4py."""
    if _needs_tcp():
        yield
        return
    usual = os.environ[_TRANSPORTS]
    os.environ[_TRANSPORTS] = f"{usual},tcp"
    try:
        yield
    finally:
        os.environ[_TRANSPORTS] = usual


def _needs_tcp() -> bool:
    variables = os.environ
    # ``localsgd run`` makes these settings for one host, unless the user has made others.
    if variables.get(NETWORKS) != LOOPBACK or variables.get(_TRANSPORTS) != OPEN_MPI[_TRANSPORTS]:
        return True
    if variables.get("OMPI_COMM_WORLD_LOCAL_SIZE") != variables.get("OMPI_COMM_WORLD_SIZE"):
        return True
    is_spawned = "OMPI_PARENT_PORT" in variables
    return is_spawned or _may_spawn() or not _has_shared_memory()


def _may_spawn() -> bool:
    """Whether the script mentions mpi4py, which it may import later."""
    script = getattr(sys.modules["__main__"], "__file__", None)
    with suppress(OSError):
        return script is None or b"mpi4py" in Path(script).read_bytes()
    return True


def _has_shared_memory() -> bool:
    folder = os.environ.get(SEGMENTS, "/dev/shm")
    return os.access(folder, os.W_OK) and shutil.disk_usage(folder).free >= _LEAST_FREE_BYTES
