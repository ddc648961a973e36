"""Chooses the network interface of gloo and NCCL.

gloo would take the address of the host's name, which is often 127.0.1.1, and NCCL the first
interface that it finds.
"""

from __future__ import annotations

import itertools
import json
import os
import socket
import time
from collections import Counter
from collections.abc import Sequence
from dataclasses import replace
from datetime import timedelta
from typing import Any

from localsgd.comm import Communicator
from localsgd.comm.machine.addresses import (
    LISTEN,
    interface_with,
    is_tunnel,
    listening_address,
    own_addresses,
    own_interfaces,
    resolved,
    route_to,
)
from localsgd.comm.machine.network import (
    GLOO_INTERFACE,
    Unreachable,
    find_network,
    machine,
    variables_for,
)
from localsgd.comm.waiting import Patience, UnknownRanks, Waiter

_POLL_S = 0.02


def use_interface(interface: str | None) -> None:
    """Makes the groups of torch that are made from now on use it, unless the user has chosen.

    An empty name means that all ranks are on this machine, and None leaves the choice to torch.
    """
    if interface == "" and not os.environ.get(LISTEN):
        os.environ.setdefault(GLOO_INTERFACE, "lo")
    elif interface:
        address = own_interfaces()[interface]
        for name, value in variables_for(address, interface, is_vpn=is_tunnel(interface)).items():
            os.environ.setdefault(name, value)


def needs_interface() -> bool:
    """Whether the job may have several hosts, and the user has chosen no interface."""
    first = os.environ.get("MASTER_ADDR") or "localhost"
    is_one_host = os.environ.get("LOCAL_WORLD_SIZE", "1") == os.environ.get("WORLD_SIZE")
    is_one_host |= first in ("localhost", "::1") or first.startswith("127.")
    return not is_one_host and GLOO_INTERFACE not in os.environ


def interface_to_first_host() -> str | None:
    """The interface that leads to ``MASTER_ADDR``; None on one host, or if the user has chosen."""
    if not needs_interface():
        return None
    first = resolved(os.environ["MASTER_ADDR"])
    if not first or first.startswith("127."):
        return None
    own = listening_address((), anyone=False) if os.environ.get(LISTEN) else route_to(first)
    return interface_with(own) or None


def interface_by_routes(comm: Communicator) -> str | None:
    """The interface that leads to the other hosts; None if there is not exactly one. Collective.

    An empty name means that there are no others.
    """
    hosts = {
        (name, *known) for name, known in comm.collect([socket.gethostname(), own_addresses()])
    }
    counts = Counter(address for _, *known in hosts for address in known)
    others = list[str]()
    for name, *known in hosts:
        if known != own_addresses():
            # Docker's bridges, and some home networks, have the same address on several hosts.
            unique = [address for address in known if counts[address] == 1]
            named = resolved(name) if len(unique) > 1 else ""
            others += [named] if named in unique else unique
    if not others and not os.environ.get(LISTEN):
        return "" if len(hosts) == 1 else None
    return interface_with(listening_address(others, anyone=False)) or None


def interface_by_store(store: Any, rank: int, size: int, timeout: timedelta) -> str | None:
    """The interface on which the hosts reach each other, after a test. Collective.

    It is the one that leads to ``MASTER_ADDR``, if that works. None leaves the choice to gloo, and
    an empty name means that all ranks are on this machine.

    Args:
        store: one with keys for only this call.

    Raises:
        Unreachable: on every rank, if there is none.
        RankFailure: if a rank does not come before the deadline.
    """
    keys = _Keys(store, rank, timeout)
    keys.set(f"machine/{rank}", machine())
    if rank == 0:
        machines = keys.get({it: f"machine/{it}" for it in range(size)})
        first = {name: it for it, name in reversed([*enumerate(machines)])}
        keys.set("first", [first, GLOO_INTERFACE in os.environ])
    # The first rank of each machine tests the network, unless the user has chosen one.
    first, is_chosen = keys.get({0: "first"})[0]
    own, found, error = first[machine()], "" if len(first) == 1 else None, ""
    if len(first) > 1 and not is_chosen:
        if rank == own:
            keys.set(f"result/{own}", _tested(keys, sorted(first.values()), rank))
        found, error = keys.get({own: f"result/{own}"})[0]
    keys.leave(size)
    if error:
        raise Unreachable(error)
    if not found and os.environ.get(LISTEN):
        return interface_with(listening_address((), anyone=False)) or None
    return found


def _tested(keys: _Keys, testers: Sequence[int], rank: int) -> tuple[str | None, str]:
    """This host's interface, or the reason why there is none. Collective among the testers."""
    index, turns = testers.index(rank), itertools.count()

    def collect(value: Any) -> list[Any]:
        turn = next(turns)
        keys.set(f"{turn}/{rank}", value)
        return keys.get({it: f"{turn}/{it}" for it in testers})

    first = resolved(os.environ["MASTER_ADDR"]) if os.environ.get("MASTER_ADDR") else ""
    names = []
    if first not in ("", *own_addresses()) and not first.startswith("127."):
        names = [(0, first), (index, route_to(first))]
    # A failed test says nothing if the hosts were named by IPv6 addresses.
    is_ipv4 = all(collect(bool(first)))
    try:
        name = f"{socket.gethostname()} (rank {rank})"
        # gloo uses any ports.
        network = find_network(collect, index, name, names, ports="")
    except Unreachable as error:
        return None, str(error) if is_ipv4 else ""
    return (network.interfaces[index] if network.interfaces else None), ""


class _Keys:
    """JSON values in a store, for which ranks wait as in a round."""

    def __init__(self, store: Any, rank: int, timeout: timedelta) -> None:
        self._store, self._own = store, list[str]()
        patience = Patience.of(None, None)
        patience = replace(patience, deadline_s=patience.deadline_s or timeout.total_seconds())
        late = UnknownRanks(rank, "not started, or not connected yet", lambda _: None)
        self._waiter = Waiter(patience, late)

    def set(self, key: str, value: Any) -> None:
        self._store.set(key, json.dumps(value))
        self._own.append(key)

    def get(self, keys: dict[int, str]) -> list[Any]:
        """The values of the keys that these ranks set."""

        def done() -> bool:
            is_done = bool(self._store.check([*keys.values()]))
            time.sleep(0 if is_done else _POLL_S)
            return is_done

        missing = {**keys}

        def late() -> list[int]:
            for rank in [it for it, key in missing.items() if self._store.check([key])]:
                del missing[rank]
            return [*missing]

        self._waiter.until(done, late)
        return [json.loads(value) for value in self._store.multi_get([*keys.values()])]

    def leave(self, size: int) -> None:
        """The last rank removes all keys: torchrun may start other ranks with the same store."""
        self._store.append("keys", "".join(f"{key} " for key in self._own))
        if self._store.add("left", 1) == size:
            for key in (*self._store.get("keys").decode().split(), "keys", "left"):
                self._store.delete_key(key)
