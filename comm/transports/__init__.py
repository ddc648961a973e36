"""Transports, which carry messages between workers: MPI, threads, and a group of one.

``mpi`` is not imported here, because importing it starts MPI.
"""

from .calling import alone, told
from .office import Key, Office
from .parent import SUCCEEDED, with_parent
from .settings import (
    DEFAULT_HOSTS,
    LINKS,
    NETWORKS,
    NOT_NETWORKS,
    OPEN_MPI,
    find_program,
    set_defaults,
    set_folders,
    settings_in_files,
)
from .threads import (
    SoloTransport,
    ThreadTransport,
    current_group,
    run_threads,
    run_workers,
    solo,
)

__all__ = [
    "DEFAULT_HOSTS",
    "LINKS",
    "NETWORKS",
    "NOT_NETWORKS",
    "OPEN_MPI",
    "SUCCEEDED",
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
    "told",
    "with_parent",
]
