"""Which host each rank is on, by name, so that a new rank can be placed."""

from __future__ import annotations

import os
import socket
from collections.abc import Sequence
from dataclasses import dataclass, replace
from functools import cached_property, lru_cache
from pathlib import Path

from ..memory import why_not_shared
from ..topology import Topology


def host_identity() -> str:
    """Identifies the host: equal only for processes that can map each other's memory."""
    reason = why_not_shared()
    if reason is not None:
        return f"{reason}; process {socket.gethostname()}:{os.getpid()}"
    boot = Path("/proc/sys/kernel/random/boot_id").read_text().strip()
    return f"{socket.gethostname()} {boot} {os.readlink('/proc/self/ns/pid')}"


def sees_same_processes(identity: str, other: str) -> bool:
    """Whether process numbers mean the same under two results of ``host_identity``.

    Otherwise a rank that opens the memory of another would get a file of an unrelated process, or
    its own. The host names may differ, as they do in containers with a common process namespace.
    """
    return identity.split()[-2:] == other.split()[-2:]


@dataclass(frozen=True)
class Placement:
    """The host of each rank, in a group of all workers.

    Attributes:
        names: the name of each rank's host.
        given: whether the user specified the hosts, so that the names are only numbers.
        free: the hosts of lost ranks that have not been replaced.
        identities: the ``host_identity`` of each rank; empty in a simulation.
    """

    names: tuple[str, ...]
    given: bool
    free: tuple[str, ...] = ()
    identities: tuple[str, ...] = ()

    @classmethod
    @lru_cache(maxsize=16)
    def of(cls, topology: Topology) -> Placement:
        """Makes it from a topology that the user specified."""
        return cls(tuple(str(topology.host_of[rank]) for rank in range(topology.size)), True)

    @cached_property
    def topology(self) -> Topology:
        """Which ranks share a host."""
        hosts: dict[str, list[int]] = {}
        for rank, name in enumerate(self.names):
            hosts.setdefault(name, []).append(rank)
        return Topology.of(hosts.values())

    def without_others(self, numbers: Sequence[int]) -> Placement:
        """The hosts after all but the ranks ``numbers`` were lost."""
        lost = [name for rank, name in enumerate(self.names) if rank not in numbers]
        names = tuple(self.names[rank] for rank in numbers)
        identities = tuple(self.identities[rank] for rank in numbers) if self.identities else ()
        return replace(self, names=names, free=(*self.free, *lost), identities=identities)

    def with_one(self, identity: str) -> Placement:
        """The hosts with one more rank, which has this ``host_identity``.

        If the user specified the hosts, it replaces the first lost rank, or is added to the host
        with the fewest ranks, unless it cannot share memory with the ranks there.
        """
        name, free = identity, list(self.free)
        if self.given:
            name = free[0] if free else min(self.names, key=self.names.count)
        for host, theirs in zip(self.names, self.identities, strict=False):
            if host == name and not sees_same_processes(identity, theirs):
                return self.with_one_apart(identity)
        if name in free:
            free.remove(name)
        return replace(self._with(name, identity), free=tuple(free))

    def with_one_apart(self, identity: str) -> Placement:
        """The hosts with one more rank, on its own host because it cannot share memory."""
        return self._with(f"apart {len(self.names)}", identity)

    def _with(self, name: str, identity: str) -> Placement:
        identities = (*self.identities, identity) if self.identities else ()
        return replace(self, names=(*self.names, name), identities=identities)
