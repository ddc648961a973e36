"""Chooses where a worker listens for other workers, and the addresses that it tells them.

It needs only the standard library, since the launcher sends its source to other hosts.
"""

from __future__ import annotations

import fcntl
import ipaddress
import os
import re
import socket
import struct
from collections.abc import Iterable
from contextlib import suppress

# The environment variables that choose the address and the ports.
LISTEN, PORTS = "LOCALSGD_LISTEN", "LOCALSGD_PORTS"

_LOOPBACK = "127.0.0.1"
# Linux's request for the IPv4 address of an interface.
_SIOCGIFADDR = 0x8915
_SIOCGIFFLAGS, _IFF_POINTOPOINT = 0x8913, 0x10


def own_addresses() -> list[str]:
    """The IPv4 addresses of this host; loopback last, for workers on the same host."""
    found = dict.fromkeys(own_interfaces().values())
    return [*(address for address in found if not address.startswith("127.")), _LOOPBACK]


def listening_address(others: Iterable[str], *, anyone: bool) -> str:
    """The address to listen on; empty for all of this host.

    Args:
        others: the addresses of the workers that may connect.
        anyone: whether other workers may join, from the networks of ``others``, or from any network
            if all are on this host.

    Raises:
        ValueError: if ``LOCALSGD_LISTEN`` is no address of this host, or others cannot reach it.
    """
    elsewhere, wanted = {*others}.difference(own_addresses()), os.environ.get(LISTEN)
    if wanted:
        address = chosen_address(wanted)
        if elsewhere and address.startswith("127."):
            raise ValueError(f"{LISTEN} must be an address that other hosts reach, got {wanted!r}")
        return address
    if anyone and not elsewhere:
        return ""
    # Some interfaces lead to no other host: listen on one only if all the others are behind it.
    routes = {route_to(address) for address in elsewhere} or {_LOOPBACK}
    return routes.pop() if len(routes) == 1 else ""


def interface_with(address: str) -> str:
    """The name of the interface with an address of this host; empty for none."""
    return next((name for name, own in own_interfaces().items() if own == address), "")


def listen(address: str, ports: str | None = None) -> socket.socket:
    """A socket that listens there, on one of ``ports``, by default of ``LOCALSGD_PORTS``, or any.

    Raises:
        OSError: if this is impossible.
        ValueError: if ``LOCALSGD_PORTS`` is not a range of ports, or none of them is free.
    """
    wanted, failure = os.environ.get(PORTS) if ports is None else ports, None
    for port in port_range(wanted) if wanted else (0,):
        try:
            made = socket.create_server((address, port), backlog=1024)
        except OSError as error:
            failure = error
            continue
        made.setblocking(False)
        return made
    if not wanted and failure is not None:
        raise failure
    raise ValueError(
        f"{PORTS} must have a free port for every worker of a host, got {wanted!r}: {failure}"
    )


def chosen_address(wanted: str) -> str:
    """The address that ``LOCALSGD_LISTEN`` names: an interface, an address, or a network."""
    interfaces = own_interfaces()
    if wanted in interfaces:
        return interfaces[wanted]
    with suppress(ValueError):
        network = ipaddress.IPv4Network(wanted, strict=False)
        if network.network_address.is_unspecified:
            return ""
        for address in own_addresses():
            if ipaddress.IPv4Address(address) in network:
                return address
    shown = ", ".join(f"{name} {address}" for name, address in interfaces.items())
    raise ValueError(
        f"{LISTEN} must be an interface, an IPv4 address or a network of every host, such as "
        f"10.0.0.0/8, got {wanted!r} on a host with {shown}"
    )


def port_range(wanted: str, name: str = PORTS) -> range:
    """The ports of a text like ``50000-50099``; raises a ValueError that names the setting."""
    match = re.fullmatch(r"\s*(\d+)(?:\s*[-:]\s*(\d+))?\s*", wanted)
    first, last = (int(match[1]), int(match[2] or match[1])) if match else (0, 0)
    if not 0 < first <= last < 1 << 16:
        raise ValueError(f"{name} must be a range of ports such as 50000-50099, got {wanted!r}")
    return range(first, last + 1)


def route_to(address: str) -> str:
    """This host's address on the way to another; nothing is sent."""
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as probe:
        try:
            probe.connect((address, 9))
        except OSError:
            return ""
        return str(probe.getsockname()[0])


def resolved(name: str) -> str:
    """The IPv4 address that a name has on this host; empty if it has none."""
    try:
        return socket.gethostbyname(name)
    except (OSError, ValueError):
        return ""


def own_interfaces() -> dict[str, str]:
    """The IPv4 address of each interface, by name."""
    found = dict[str, str]()
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as asked:
        for _, name in socket.if_nameindex():
            # One without an address.
            with suppress(OSError):
                request = struct.pack("256s", name.encode()[:15])
                answer = fcntl.ioctl(asked, _SIOCGIFADDR, request)
                found[name] = socket.inet_ntoa(answer[20:24])
    return found


def is_tunnel(interface: str) -> bool:
    """Whether an interface is that of a VPN, such as WireGuard, Tailscale, OpenVPN or ZeroTier."""
    with suppress(OSError), socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as asked:
        answer = fcntl.ioctl(asked, _SIOCGIFFLAGS, struct.pack("256s", interface.encode()[:15]))
        if struct.unpack_from("H", answer, 16)[0] & _IFF_POINTOPOINT:
            return True
    # These imitate Ethernet.
    return interface.startswith(("tap", "zt"))
