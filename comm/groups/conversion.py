"""Converts what a program passes as ``comm`` to a communicator of localsgd."""

from __future__ import annotations

import sys
from typing import Protocol, cast

from ..communicator import Communicator
from .connect import Replacement
from .nonmember import NON_MEMBER
from .world import world


class MpiComm(Protocol):
    """A communicator of mpi4py; importing its own class would start MPI."""

    def Is_intra(self) -> bool: ...  # noqa: N802


type CommLike = Communicator | MpiComm


class MpiInThreadsError(ValueError):
    """A worker that is a thread has used a communicator of mpi4py."""


def is_mpi_comm(comm: object) -> bool:
    """Whether this is a communicator of mpi4py, including ``COMM_NULL``, which is false."""
    return isinstance(comm, getattr(sys.modules.get("mpi4py.MPI"), "Comm", ()))


def workers_of(comm: CommLike | None) -> Communicator:
    """The group that a user passed; None means ``localsgd.world()``.

    The first call with a communicator of mpi4py is collective among its members.
    """
    if comm is None:
        comm = world()
    elif is_mpi_comm(comm):
        from .mpi_groups import group_of

        comm = group_of(comm)
    if isinstance(comm, Replacement):
        return comm.group
    if comm is not NON_MEMBER and not hasattr(comm, "collect"):
        raise TypeError(
            "comm must be a communicator of localsgd, such as world(), or one of mpi4py, got "
            f"{comm!r}"
        )
    return cast(Communicator, comm)
