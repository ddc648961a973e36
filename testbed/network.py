"""The wires: a bridge in the machine's namespace and, for every host, a pair of interfaces.

The rate is limited where packets leave: at the host's interface for what it sends and at the
bridge's port for what it receives. The queue of 4 MB is long enough that TCP is slowed down by the
rate and not by loss.
"""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path

from pyroute2 import IPRoute

from testbed import far
from testbed.launch import INTERFACE

_BRIDGE, _PREFIX = "switch", 16
_QUEUE_BYTES = 4 << 20


@dataclass(frozen=True)
class Link:
    """What connects a host with the others.

    Attributes:
        bytes_per_s: how much the host can send, and receive; None for no limit.
        delay_s: how long every packet is on its way there, and as long back.
        loss: the chance that it is lost.
        burst_bytes: how much passes at once after a pause.
    """

    bytes_per_s: float | None = None
    delay_s: float = 0.0
    loss: float = 0.0
    burst_bytes: int = 512 << 10


def address(host: int) -> str:
    """The address of a host; private, and known in the testbed's own namespaces alone."""
    return f"10.77.{host // 250}.{host % 250 + 1}"


def make_bridge() -> None:
    """Makes the bridge in this process's network namespace."""
    _disable_ipv6()
    with IPRoute() as route:
        route.link("add", ifname=_BRIDGE, kind="bridge")
        _bring_up(route, _BRIDGE)


def make_host_end(host: int, machine: int, link: Link) -> None:
    """Makes a host's interface in this process's network namespace, and its port in another.

    Args:
        machine: a process in the namespace of the bridge.
    """
    _disable_ipv6()
    with IPRoute() as route:
        _bring_up(route, "lo")
        port = f"port{host}"
        if link.delay_s or link.loss:
            far.lay(INTERFACE, port, machine, link.delay_s, link.loss, seed=host)
        else:
            peer = {"ifname": port, "net_ns_pid": machine}
            route.link("add", ifname=INTERFACE, kind="veth", peer=peer)
        route.addr("add", index=_index(route, INTERFACE), address=address(host), prefixlen=_PREFIX)
        _limit(route, INTERFACE, link)
        _bring_up(route, INTERFACE)
        # As Docker makes it: the same address on every host, and no way to another.
        route.link("add", ifname="docker0", kind="bridge")
        route.addr("add", index=_index(route, "docker0"), address="172.17.0.1", prefixlen=_PREFIX)
        _bring_up(route, "docker0")


def plug_in(host: int, link: Link) -> None:
    """Attaches a host's port to the bridge."""
    name = f"port{host}"
    with IPRoute() as route:
        route.link("set", index=_index(route, name), master=_index(route, _BRIDGE))
        _limit(route, name, link)
        _bring_up(route, name)


def unplug(host: int) -> None:
    """Takes a host's port off the bridge: what it sends and is sent is lost without a word."""
    with IPRoute() as route:
        route.link("set", index=_index(route, f"port{host}"), master=0)


def reconnect(host: int) -> None:
    """Puts a host's port back on the bridge after ``unplug``."""
    with IPRoute() as route:
        route.link("set", index=_index(route, f"port{host}"), master=_index(route, _BRIDGE))


def _limit(route: IPRoute, name: str, link: Link) -> None:
    if link.bytes_per_s is not None:
        route.tc(
            "add",
            "tbf",
            index=_index(route, name),
            rate=int(link.bytes_per_s),
            burst=link.burst_bytes,
            limit=_QUEUE_BYTES,
        )


def _bring_up(route: IPRoute, name: str) -> None:
    route.link("set", index=_index(route, name), state="up")


def _index(route: IPRoute, name: str) -> int:
    return int(route.link_lookup(ifname=name)[0])


def _disable_ipv6() -> None:
    """Keeps the kernel from sending packets of its own accord."""
    path = Path("/proc/sys/net/ipv6/conf/default/disable_ipv6")
    if path.exists():
        path.write_text("1")
