"""Two machines in two places: a desktop behind a home router, and a rented machine.

    desktop h0 ── router h2 ═══ the internet ═══ rented h1
    192.168.1.5   NAT to 10.77.0.3               10.77.0.2, only UDP port 51820 open

As is usual, the rented machine's local network has the desktop's addresses, both run Docker, and
each host name means 127.0.1.1 on its own machine and nothing on the other. No route leads out of
the testbed.
"""

from __future__ import annotations

import json
import shlex
import time
from collections.abc import Mapping

from testbed.enter import ALIASES, HOLDERS
from testbed.hosts import Hosts
from testbed.network import address

DESKTOP, RENTED, ROUTER = range(3)
PUBLIC = address(RENTED)

_ROUTER = f"""
desktop=$(sed 's/.*"h0": \\([0-9]*\\).*/\\1/' {HOLDERS})
ip link add home type veth peer name wlan0 netns $desktop
ip addr add 192.168.1.1/24 dev home; ip link set home up
echo 1 > /proc/sys/net/ipv4/ip_forward
nft 'table ip nat {{ chain out {{ type nat hook postrouting priority 100;
    oif eth0 masquerade; }}; }}'
"""
# Each machine has its own names, keys and sockets.
_MACHINE = """
mount -t tmpfs tmpfs /run; mount -t tmpfs -o mode=700 tmpfs /etc/wireguard
printf '127.0.0.1 localhost\\n127.0.1.1 %s\\n' $(hostname) > /run/hosts
mount --bind /run/hosts /etc/hosts
[ ! -e /etc/resolv.conf ] || mount --bind /dev/null /etc/resolv.conf
"""
_DESKTOP = """
ip addr flush dev eth0; ip link set eth0 down
ip addr add 192.168.1.5/24 dev wlan0; ip link set wlan0 up; ip route add default via 192.168.1.1
"""
_RENTED = """
ip link add eth1 type veth peer name drain; ip link set drain up
ip addr add 192.168.1.5/24 dev eth1; ip link set eth1 up
nft 'table ip firewall { chain in { type filter hook input priority 0; policy drop;
    iifname != eth0 accept; ct state established,related accept; udp dport 51820 accept; }; }'
"""
_OUTAGE = "table ip outage { chain out { type filter hook forward priority 0; policy drop; }; }"


def shell(hosts: Hosts, host: int, script: str, env: Mapping[str, str] | None = None) -> str:
    """Runs lines of bash on a host; returns their output.

    Raises:
        RuntimeError: if one fails.
    """
    # A daemon would keep the pipes of the output open.
    wrapped = 'out=$(mktemp); bash -ec "$0" > $out 2>&1; code=$?; cat $out; rm $out; exit $code'
    ended = hosts.run_on(host, ["sh", "-c", wrapped, script], timeout_s=60.0, env=env)
    if ended.returncode != 0:
        raise RuntimeError(f"on h{host}, this has failed:\n{script}\n{ended.stdout}")
    return ended.stdout


def separate(hosts: Hosts) -> None:
    """Turns three hosts into the two machines and the router."""
    shell(hosts, ROUTER, _ROUTER)
    shell(hosts, DESKTOP, _MACHINE + _DESKTOP)
    shell(hosts, RENTED, _MACHINE + _RENTED)


def name_hosts(hosts: Hosts, aliases: Mapping[str, tuple[str, int]]) -> None:
    """Tells the stand-in for ssh the address and the host that each of these names means."""
    text = json.dumps({name: [at, f"h{host}"] for name, (at, host) in aliases.items()})
    shell(hosts, 0, f"echo {shlex.quote(text)} > {ALIASES}")


def interrupt(hosts: Hosts, seconds: float) -> None:
    """Lets the router drop all packets for a while."""
    shell(hosts, ROUTER, f"nft '{_OUTAGE}'")
    time.sleep(seconds)
    shell(hosts, ROUTER, "nft delete table ip outage")
