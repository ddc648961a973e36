"""``world()``: the group of all workers of a job, however it was started."""

from __future__ import annotations

import os
import sys
from dataclasses import replace

from ..communicator import Transport
from ..machine.cores import share_cores
from ..support.log import log
from ..topology import HostsLike
from ..transports import alone, current_group
from ..waiting import (
    OnLate,
    Patience,
    is_in_pool,
    launcher,
    maybe_unconnected,
    started_by_rank,
    take_rank,
    unconnected,
    unknown_launcher,
)
from .connect import connect, shown
from .group import Group

_WORLDS: dict[tuple[object, ...], Group] = {}


class UnconnectedError(RuntimeError):
    """A launcher has started this process with others, but has not connected them."""


def world(
    *,
    hosts: HostsLike | None = None,
    deadline_s: float | None = None,
    on_late: OnLate | None = None,
) -> Group:
    """Returns the group of all workers of this job.

    Under ``localsgd run`` or ``mpirun`` these are the MPI processes; the first call starts MPI. In
    ``run_threads`` they are its threads. Any other process, including those that a rank starts and
    those in a pool of ``mpi4py.futures``, is a group of one. So is a replacement of a lost worker
    (``--respawn``) until it has joined, but it has the ``rank`` and ``size`` of the job's last
    rank, so that it does not run code for rank 0. Calls with the same arguments return the same
    group.

    The first message about a late rank comes after 30 seconds or half the deadline, or after up to
    5 minutes if waits are usually long. The waits at the start and the end of a job have a deadline
    only with ``LOCALSGD_DEADLINE_S``, since a rank may prepare data or upload a model for a long
    time.

    Communicators that a child process inherits raise an error. Call this in the rank before you
    start a child that calls it, too. A forked child must exit by ``sys.exit(code)``, not by ``raise
    SystemExit(code)``, or its exit code is lost.

    In a pool, each task trains its own model, or starts several workers with ``run_threads``. All
    errors of localsgd can be pickled, so they reach the parent. Open MPI 5.0 cannot close a pool of
    spawned processes if ranks have several TCP connections, as with ``LOCALSGD_TCP_CONNECTIONS``.

    Messages use a copy of ``MPI.COMM_WORLD`` with the same ranks. A rank that raises ends the job
    at once, and one that exits with a code other than 0 or 75 ends it after at most 5 seconds.

    Args:
        hosts: which ranks share a host: ``"2+1"`` or ``[2, 1]`` (ranks per host), ``"0,2/1,3"`` or
            ``[[0, 2], [1, 3]]`` (the ranks of each). None: ``LOCALSGD_HOSTS``, or else detected.
        deadline_s: how many seconds a rank waits for others. None: ``LOCALSGD_DEADLINE_S``, or else
            10 minutes, or 5 times the usual wait if that is longer. The usual wait is estimated
            from this rank's recent waits and its time between collectives.
        on_late: what happens after the deadline: ``"fail"`` raises RankFailure, ``"wait"``
            continues to wait. Long before, and then at growing intervals, one rank prints which
            ranks are late and what they last did. None: ``LOCALSGD_ON_LATE``, or else ``"fail"``.

    Raises:
        ValueError: if an argument is invalid, or differs between ranks.
        RuntimeError: if an MPI launcher started this process but no MPI library is installed, or if
            another process already has this rank. Also if a launcher has started it with others but
            has not connected them, unless ``hosts`` or ``LOCALSGD_HOSTS`` is 1.
    """
    group = current_group()
    if group is not None:
        return group
    in_pool = is_in_pool()
    if hosts is None and not (started_by_rank() or in_pool):
        hosts = os.environ.get("LOCALSGD_HOSTS") or None
    key = (str(hosts), deadline_s, on_late, in_pool)
    is_first = not _WORLDS
    expects_others = hosts is None and not in_pool
    if key not in _WORLDS or _WORLDS[key].closed:
        transport: Transport
        if launcher() == "MPI":
            take_rank()
            patience = Patience.of(deadline_s, on_late)
            # If the program has started MPI, the ranks wait for each other's preparations only now.
            if "mpi4py.MPI" in sys.modules and is_first and patience.deadline_s is None:
                patience = replace(patience, on_late="wait")
            from ..transports.mpi import MpiTransport

            transport = MpiTransport.world(patience)
        else:
            transport = alone()
        if in_pool:
            # So that processes that a task starts do not take themselves for this MPI process.
            take_rank()
        group = connect(
            transport,
            # A worker that joins a job gets its host from the others.
            hosts=None if transport.joins else hosts,
            deadline_s=deadline_s,
            on_late=on_late,
        )
        if is_first and expects_others and _is_alone(group):
            _refuse(unconnected())
            if warning := maybe_unconnected():
                log.warning(warning)
        share_cores(len(group.topology.neighbours(group.rank)))
        _WORLDS[key] = shown(group, int(os.environ.get("LOCALSGD_RESPAWN", "0")))
    group = _WORLDS[key]
    if expects_others and _is_alone(group):
        # The program may start MPI after its first call of ``world``.
        _refuse(unknown_launcher())
    return group


def _is_alone(group: Group) -> bool:
    return group.size == 1 and not group.joining


def _refuse(message: str) -> None:
    if message:
        raise UnconnectedError(message)
