"""Finds the network on which the hosts of a job reach each other, or says why there is none.

One process on each host takes part. They talk by way of whatever has started them: ssh, or the
store of torchrun. First they try the addresses by which the hosts were named, and if these do not
work, the other networks of the last host. Only the standard library is needed, since the launcher
sends this source to other hosts.

Under ``wrap`` and ``torchrun``, the network that leads to the first host is preferred. Where MPI
chooses, it leaves out bridges such as ``docker0``; if a connection then gets no answer for 20
seconds at the start, the job ends and names the address and the setting.
"""

from __future__ import annotations

import os
from collections import Counter
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress
from pathlib import Path
from typing import Any, NamedTuple

from .addresses import LISTEN, chosen_address, is_tunnel, own_interfaces, route_to
from .probe import Fault, Route, Server, fault_of, measure

GLOO_INTERFACE, _NCCL_INTERFACE = "GLOO_SOCKET_IFNAME", "NCCL_SOCKET_IFNAME"
# With any of these, the user has chosen NCCL's network.
_NCCL_CHOICES = (_NCCL_INTERFACE, "NCCL_NET", "NCCL_NET_PLUGIN", "NCCL_IB_HCA", "NCCL_IB_DISABLE")
# For each of the two attempts. With a search for the MTU, they take at most 21 s together.
ATTEMPT_S = 7.0
# In a larger job, each host tries only the first host and so many others.
_MOST_PEERS = 16
_PAGE = 'see "Two machines over the internet" in the manual'
_VPN = f"join the hosts by a VPN, and name them by their addresses in it ({_PAGE})"


class Unreachable(ConnectionError):
    """The hosts of a job cannot reach each other."""


class Host(NamedTuple):
    """What a host tells the others.

    Attributes:
        name: what the user calls it.
        has_ranks: False if it only runs the launcher, to which the others connect.
        names: addresses by which this host knows hosts, itself included: their index and address.
        machine: as ``machine`` returns it.
        interfaces: the address of each, by name.
        port, token: of its server.
    """

    name: str
    has_ranks: bool
    names: Sequence[tuple[int, str]]
    machine: str
    interfaces: dict[str, str]
    port: int
    token: str

    def interface_with(self, address: str) -> str:
        return next((name for name, own in self.interfaces.items() if own == address), "")


class Network(NamedTuple):
    """The network of a job.

    Attributes:
        addresses, interfaces: those of each host; empty on one machine, and without IPv4.
        measured: the receiving host, the sending one, and the results of ``probe.measure``.
        is_vpn: whether the interface of any host is a tunnel.
    """

    addresses: Sequence[str] = ()
    interfaces: Sequence[str] = ()
    measured: Sequence[tuple[int, int, float, float, int]] = ()
    is_vpn: bool = False


def variables_for(address: str, interface: str, *, is_vpn: bool) -> dict[str, str]:
    """The variables that make gloo, NCCL and localsgd's own sockets use an interface."""
    found, in_files = {LISTEN: address, GLOO_INTERFACE: interface}, set[str]()
    # A variable would override the user's setting in one of these files.
    for file in (os.environ.get("NCCL_CONF_FILE", "~/.nccl.conf"), "/etc/nccl.conf"):
        with suppress(OSError, ValueError):
            lines = Path(os.path.expanduser(file)).read_text().splitlines()
            in_files.update(line.partition("=")[0].strip() for line in lines)
    if _NCCL_INTERFACE not in in_files:
        # Without the sign, NCCL takes all interfaces whose names begin so.
        found[_NCCL_INTERFACE] = f"={interface}"
    if is_vpn and {*in_files, *os.environ}.isdisjoint(_NCCL_CHOICES):
        # Otherwise it prefers plugins, InfiniBand and RoCE, which bypass the tunnel.
        found["NCCL_NET"] = "Socket"
    return found


def find_network(
    collect: Callable[[Any], list[Any]],
    index: int,
    name: str,
    names: Sequence[tuple[int, str]],
    *,
    has_ranks: bool = True,
    ports: str | None = None,
    measured: bool = False,
) -> Network:
    """Returns the first network on which all hosts reach each other. Collective.

    Args:
        collect: returns the JSON values of all hosts.
        index: this host's place among them.
        name, names, has_ranks: as in ``Host``.
        ports: those that the job will use; None for ``LOCALSGD_PORTS``, empty for any.
        measured: whether to measure the links, which takes 3 s for each other host.

    Raises:
        Unreachable: on every host, if there is none.
        OSError, ValueError: if this host cannot open a port.
    """
    with closing(Server(ports)) as server:
        own = Host(name, has_ranks, names, machine(), own_interfaces(), server.port, server.token)
        hosts = [Host(*host) for host in collect(own)]
        if len({host.machine for host in hosts}) == 1 or not all(map(_usable, hosts)):
            return Network()
        # A plan has an address for each host.
        first, *others = zip(*collect(_own_addresses(hosts, index)))
        others = [plan for plan in dict.fromkeys(others) if all(plan) and plan != first]
        (faults,) = _try(collect, hosts, index, [first])
        working = [first]
        if faults:
            tried = _try(collect, hosts, index, others)
            working = [plan for number, plan in enumerate(others) if not tried[number]]
        if not working:
            raise Unreachable(_explained(hosts, first, *faults[0]))
        plan = working[0]
        interfaces = [host.interface_with(plan[number]) for number, host in enumerate(hosts)]
        links = _measure(collect, hosts, index, plan) if measured else ()
        return Network(plan, interfaces, links, any(collect(is_tunnel(interfaces[index]))))


def machine() -> str:
    """Is equal for processes that have the same network interfaces."""
    try:
        boot = Path("/proc/sys/kernel/random/boot_id").read_text().strip()
        return f"{boot} {os.readlink('/proc/self/ns/net')}"
    except OSError:
        return f"{os.uname().nodename} {own_interfaces()}"


def _usable(host: Host) -> list[str]:
    return [address for address in host.interfaces.values() if not address.startswith("127.")]


def _names_of(hosts: Sequence[Host], index: int) -> list[str]:
    """The addresses by which a host was named; a name that means loopback says nothing."""
    given = [address for host in hosts for of, address in host.names if of == index and address]
    return [address for address in given if not address.startswith("127.")]


def _own_addresses(hosts: Sequence[Host], index: int) -> list[str]:
    """This host's address in each plan; empty if it has none."""
    own, last = _usable(hosts[index]), hosts[-1]
    preferred = _names_of(hosts, index)
    with suppress(KeyError, ValueError):
        preferred.insert(0, chosen_address(os.environ[LISTEN]))
    for other, host in enumerate(hosts):
        if host.machine != hosts[index].machine:
            preferred += map(route_to, _names_of(hosts, other))
    first = next(address for address in [*preferred, *own] if address in own)
    # Docker's bridges, and some home networks, have the same address on several machines.
    machines = Counter(a for a, _ in {(a, host.machine) for host in hosts for a in _usable(host)})
    others = [route_to(address) for address in _usable(last) if machines[address] == 1]
    return [first, *(address if address in own else "" for address in others)]


def _peers(hosts: Sequence[Host], index: int) -> list[int]:
    return [(index + step) % len(hosts) for step in range(1, min(len(hosts), _MOST_PEERS + 1))]


def _route(hosts: Sequence[Host], plan: Sequence[str], index: int, peer: int) -> Route:
    return Route(plan[index], plan[peer], hosts[peer].port, hosts[peer].token)


def _try(
    collect: Callable[[Any], list[Any]],
    hosts: Sequence[Host],
    index: int,
    plans: Sequence[Sequence[str]],
) -> list[list[tuple[int, int, Fault]]]:
    """For each plan, which host cannot reach which, and why. Collective."""
    peers = sorted({0, *_peers(hosts, index)} - {index}) if hosts[index].has_ranks else []
    pairs = [(number, peer) for number in range(len(plans)) for peer in peers]

    def attempt(pair: tuple[int, int]) -> tuple[int, int, Fault | None]:
        return (*pair, fault_of(_route(hosts, plans[pair[0]], index, pair[1]), ATTEMPT_S))

    with ThreadPoolExecutor(len(pairs) or 1) as pool:
        own = [found for found in pool.map(attempt, pairs) if found[2] is not None]
    faults: list[list[tuple[int, int, Fault]]] = [[] for _ in plans]
    for source, found in enumerate(collect(own)):
        for number, peer, fault in found:
            faults[number].append((source, peer, Fault(*fault)))
    return faults


def _measure(
    collect: Callable[[Any], list[Any]], hosts: Sequence[Host], index: int, plan: Sequence[str]
) -> list[tuple[int, int, float, float, int]]:
    """In each turn every host receives from one and sends to one, as in a round. Collective."""
    found = []
    for peer in _peers(hosts, index):
        own = None
        if hosts[index].has_ranks and hosts[peer].has_ranks:
            own = (index, peer, *measure(_route(hosts, plan, index, peer)))
        found += [tuple(link) for link in collect(own) if link]
    return sorted(found)


def _explained(
    hosts: Sequence[Host], plan: Sequence[str], source: int, peer: int, fault: Fault
) -> str:
    """Who cannot reach whom, where, and what to do."""
    here, there = hosts[source], hosts[peer]
    what = (
        f"{here.name} ({plan[source]} on {here.interface_with(plan[source])}) cannot reach "
        f"{there.name} at {plan[peer]}, TCP port {there.port}: {fault.words}"
    )
    if fault.kind == "mtu":
        commands = (
            f"`ip link set {host.interface_with(address)} mtu {fault.mtu}` on {host.name}"
            for host, address in ((here, plan[source]), (there, plan[peer]))
        )
        return f"{what}. Lower the MTU: run {' and '.join(commands)}"
    if plan[peer] in here.interfaces.values():
        return f"{what}. Both have this address, so they are in separate networks: {_VPN}"
    for it in (peer, source):
        if foreign := [a for a in _names_of(hosts, it) if a not in _usable(hosts[it])]:
            return (
                f"{what}. {hosts[it].name} appears as {foreign[0]}, which is not its own address, "
                f"so it is behind NAT or in a container: {_VPN}"
            )
    if fault.kind in ("dropped", "refused"):
        return (
            f"{what}. Make the firewall accept TCP from the other hosts, on all ports or on those "
            f"of `localsgd run --ports`; or {_VPN}"
        )
    return f"{what}. Check routes and firewalls, or {_VPN}"
