"""Makes the first group of a job, and finds out which of its ranks share a host.

Ranks with the same host name, boot id and process namespace are assumed to share a host. If they
then cannot map each other's memory, each is treated as its own host. Hosts that the user gives are
refused if they span machines or process namespaces.
"""

from __future__ import annotations

import hashlib
import os
from collections.abc import Sequence
from dataclasses import replace
from typing import Any, cast

from .. import native
from ..communicator import Transport
from ..memory import ONE_CONTAINER, CannotMap, Regions, why_not_shared
from ..support.log import log
from ..topology import HostsLike, Topology
from ..waiting import Mail, OnLate, Pace, Patience, UnknownRanks
from .group import Group
from .members import Setting
from .placement import Placement, host_identity, sees_same_processes

_MOST_SHOWN = 40


def connect(
    transport: Transport,
    *,
    hosts: HostsLike | None = None,
    deadline_s: float | None = None,
    on_late: OnLate | None = None,
    pace: Pace | None = None,
    world_ranks: Sequence[int] | None = None,
) -> Group:
    """Makes a group of all ranks of a transport; collective.

    Args:
        hosts: which ranks share a host; None detects it.
        deadline_s, on_late: how long a rank waits for others, and what it does then; see ``world``.
        pace: a simulated clock; None for real time.
        world_ranks: the numbers of these ranks in their job, if it has others or another order.
    """
    identity = host_identity()
    setting = Setting(
        Patience.of(deadline_s, on_late),
        Regions(),
        pace=pace,
        identity=identity,
        later=transport.joins or transport.growable,
    )
    unknown = UnknownRanks(transport.rank, "no response yet", transport.check)
    mail = Mail(transport, setting.waiter(unknown))
    # Simulated times must not depend on the length of this machine's name.
    placement = _placement(mail, hosts, transport.size, identity if pace is None else "")
    world = world_ranks or range(transport.size)
    try:
        return Group(transport, placement.topology, world, 0, setting, placement)
    except CannotMap as error:
        if transport.rank == 0:
            log.warning(f"each rank is treated as its own host: {error}")
        alone = Topology.of([[rank] for rank in range(transport.size)])
        placement = replace(Placement.of(alone), identities=placement.identities)
        return Group(transport, alone, world, 0, setting, placement)


def _placement(mail: Mail, hosts: HostsLike | None, size: int, identity: str) -> Placement:
    """Finds the host of each rank; collective.

    Raises:
        ValueError: on every rank, if one was given other or invalid hosts, or if ranks of a given
            host cannot share memory.
    """
    requested, problem = None, ""
    try:
        requested = None if hosts is None else Topology.parse(hosts, size)
    except ValueError as error:
        problem = str(error)
    # Every rank gets the names of all, perhaps a thousand, so they must be short.
    name = "" if requested is None else _shortened(str(requested))
    without_kernels = [os.getpid()] if identity and native.must_report else []
    answers = mail.collect([identity, name, problem, *without_kernels])
    # Only the first process that lacks kernels says so.
    reporters = [(host, *process) for host, _, _, *process in answers if process]
    if reporters and reporters[0] != (identity, os.getpid()):
        native.must_report = False
    for rank, (_, theirs, wrong, *_) in enumerate(answers):
        if wrong:
            raise ValueError(f"rank {rank}: {wrong}")
        if theirs != answers[0][1]:
            raise ValueError(
                f"hosts must be equal on all ranks, got {answers[0][1] or None} on rank 0 and "
                f"{theirs or None} on rank {rank}"
            )
    identities = tuple(answer[0] for answer in answers)
    if requested is None:
        return Placement(identities, False, identities=identities)
    # Simulated workers have none, and thousands of them use the same placement.
    if not identity:
        return Placement.of(requested)
    _require_shared_memory(requested, identities)
    return replace(Placement.of(requested), identities=identities)


def _require_shared_memory(hosts: Topology, identities: Sequence[str]) -> None:
    """Raises ValueError if a given host has ranks that cannot find each other's memory."""
    for first, *others in hosts.hosts:
        for rank in others:
            if not sees_same_processes(identities[first], identities[rank]):
                cause = why_not_shared() or (
                    f"ranks {first} and {rank} run on different machines or in different process "
                    "namespaces"
                )
                raise ValueError(
                    "the ranks of a host must be able to share memory, got the hosts "
                    f"{_shortened(str(hosts))} (from LOCALSGD_HOSTS, --layout or hosts=), but "
                    f"{cause}. Remove that setting, so that the hosts are detected, or "
                    f"{ONE_CONTAINER}"
                )


def _shortened(text: str) -> str:
    """Cuts a long text, and adds a hash so that different texts stay different."""
    if len(text) <= _MOST_SHOWN:
        return text
    return f"{text[:_MOST_SHOWN]}… ({hashlib.sha256(text.encode()).hexdigest()[:16]})"


class Replacement:
    """The communicator of a worker that was started to join a running job.

    It is a group of one with the rank and the size of the job's last worker, until it has joined.

    So a program does not open the log of rank 0, and takes the right share of the data.
    """

    def __init__(self, group: Group, size: int) -> None:
        self.group, self._size = group, max(2, size)

    @property
    def rank(self) -> int:
        return self._size - 1 if self.group.joining else self.group.rank

    @property
    def size(self) -> int:
        return self._size if self.group.joining else self.group.size

    def __getattr__(self, name: str) -> Any:
        return getattr(self.group, name)

    def __repr__(self) -> str:
        return repr(self.group)

    def __deepcopy__(self, memo: object) -> Replacement:
        return self

    def __reduce__(self) -> Any:
        return self.group.__reduce__()


def shown(group: Group, size: int) -> Group:
    """The group for the program; ``size`` is the number of workers that the job started with."""
    return cast(Group, Replacement(group, size)) if group.joining else group
