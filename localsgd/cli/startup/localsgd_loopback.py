"""Keeps other machines from connecting to Open MPI in a job on one host.

Open MPI listens on all interfaces, whichever it uses, and ``MPI_Comm_spawn`` fails without its TCP
transport. So if a job keeps that (``comm/transports/without_tcp.py``), the sockets that it opens
during the import of ``mpi4py.MPI`` are bound to the loopback device afterward. Like
``sitecustomize.py``, this runs with Python 3.6, too.
"""

import os
import socket
import sys
from contextlib import suppress
from importlib.util import find_spec
from typing import Any, Set

_MPI = "mpi4py.MPI"
_NETWORKS = "OMPI_MCA_btl_tcp_if_include"
# The state of a socket in the tables of /proc/net.
_LISTENING = "0A"


def confine_open_mpi() -> None:
    """Call it before MPI starts. It does nothing unless Open MPI is told to use only loopback."""
    if os.environ.get(_NETWORKS) == "127.0.0.1/8":
        sys.meta_path.insert(0, _AroundMpi())


class _AroundMpi:
    """An import hook that finds nothing itself."""

    def __init__(self) -> None:
        self._is_searching = False

    def find_spec(self, name: str, path: object = None, target: object = None) -> Any:
        if name != _MPI or self._is_searching:
            return None
        self._is_searching = True
        try:
            spec: Any = find_spec(name)
        finally:
            self._is_searching = False
        if spec is None:
            return None
        execute = spec.loader.exec_module

        def execute_and_confine(module: Any) -> None:
            del spec.loader.exec_module
            before = _listeners()
            execute(module)
            for fd in _listeners() - before:
                _bind_to_loopback(fd)

        spec.loader.exec_module = execute_and_confine
        return spec


def _listeners() -> Set[int]:
    """The descriptors on which this process accepts TCP connections at any address."""
    inodes = set()
    for table in ("tcp", "tcp6"):
        with suppress(OSError), open(f"/proc/self/net/{table}") as file:
            for _, address, _, state, *rest in map(str.split, file):
                if state == _LISTENING and set(address.partition(":")[0]) == {"0"}:
                    inodes.add(f"socket:[{rest[5]}]")
    listeners = set()
    for name in os.listdir("/proc/self/fd"):
        with suppress(OSError):
            if os.readlink(f"/proc/self/fd/{name}") in inodes:
                listeners.add(int(name))
    return listeners


def _bind_to_loopback(fd: int) -> None:
    # Linux before 5.7 allows this only to root.
    with suppress(OSError), socket.fromfd(fd, socket.AF_INET, socket.SOCK_STREAM) as copy:
        copy.setsockopt(socket.SOL_SOCKET, socket.SO_BINDTODEVICE, b"lo")
