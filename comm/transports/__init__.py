"""Transports, which carry messages between workers: MPI, threads, and a group of one.

``mpi`` is not imported here, because importing it starts MPI.
"""

from .calling import alone, told
from .office import Key, Office
from .parent import SUCCEEDED, with_parent
from .settings import (
    CONNECTIONS,
    DEFAULT_HOSTS,
    LOOPBACK,
    NETWORKS,
    NOT_NETWORKS,
    OPEN_MPI,
    SEGMENTS,
    find_program,
    set_defaults,
    set_folders,
    settings_in_files,
)
from .tcp import FOR_DISTANT_LINKS, WITHOUT_ROOT, tcp_advice
from .threads import (
    SoloTransport,
    ThreadTransport,
    current_group,
    run_threads,
    run_workers,
    solo,
)

__all__ = [
    "CONNECTIONS",
    "DEFAULT_HOSTS",
    "FOR_DISTANT_LINKS",
    "LOOPBACK",
    "NETWORKS",
    "NOT_NETWORKS",
    "OPEN_MPI",
    "SEGMENTS",
    "SUCCEEDED",
    "WITHOUT_ROOT",
    "Key",
    "Office",
    "SoloTransport",
    "ThreadTransport",
    "alone",
    "current_group",
    "find_program",
    "run_threads",
    "run_workers",
    "set_defaults",
    "set_folders",
    "settings_in_files",
    "solo",
    "tcp_advice",
    "told",
    "with_parent",
]
