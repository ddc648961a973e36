"""The settings that keep a job on one network and within one range of ports.

Each library has its own variables for them. Those that the user has set are kept.
"""

from __future__ import annotations

import json
import os
import pwd
from collections.abc import Mapping
from ipaddress import IPv4Address, IPv4Network

from localsgd.cli.as_rank import NETWORK
from localsgd.cli.host_check import Checked
from localsgd.cli.launcher import Mpirun, Remote
from localsgd.cli.messages import Misused
from localsgd.cli.on_host import MISSING
from localsgd.comm.machine.addresses import PORTS, port_range
from localsgd.comm.machine.network import variables_for
from localsgd.comm.transports import NETWORKS, NOT_NETWORKS

_FIRST_PORT, _PORT_COUNT = "OMPI_MCA_btl_tcp_port_min_v4", "OMPI_MCA_btl_tcp_port_range_v4"
_UCX_PORTS = "UCX_TCP_PORT_RANGE"
# Any of these chooses the network of Open MPI's daemons.
_OF_DAEMONS = {
    f"{prefix}_if_{verb}"
    for prefix in ("PRTE_MCA_prte", "PRTE_MCA_oob_tcp", "OMPI_MCA_oob_tcp", "PRTE_MCA")
    for verb in ("include", "exclude")
}
# The variables of a login.
_OF_USER = ("HOME", "USER", "LOGNAME", "USERNAME", "MAIL", "SHELL")
_FEWEST_PORTS = 10
_FOR_RANKS = ("Python", "localsgd")


def port_variables(ports: str, mpirun: Mpirun) -> dict[str, str]:
    """The variables for ``--ports``: a tenth for launchers, and half of the rest for MPI.

    Raises:
        Misused: if this is no range, or too small.
    """
    try:
        whole = port_range(ports, "--ports")
    except ValueError as error:
        raise Misused(str(error)) from None
    if len(whole) < _FEWEST_PORTS:
        raise Misused(
            f"--ports must have at least {_FEWEST_PORTS} ports, and 3 for each worker of a host, "
            f"such as 50000-50099, got {ports!r}"
        )
    launchers, rest = whole[: len(whole) // 10], whole[len(whole) // 10 :]
    mpi, own = rest[: len(rest) // 2], rest[len(rest) // 2 :]
    found = {PORTS: f"{own[0]}-{own[-1]}"}
    if mpirun.library == "MPICH":
        found["MPIEXEC_PORT_RANGE"] = f"{launchers[0]}:{launchers[-1]}"
        found[_UCX_PORTS] = f"{mpi[0]}-{mpi[-1]}"
        return {
            **found,
            "FI_TCP_PORT_LOW_RANGE": str(mpi[0]),
            "FI_TCP_PORT_HIGH_RANGE": str(mpi[-1]),
        }
    daemons = f"{'PRTE' if mpirun.major >= 5 else 'OMPI'}_MCA_oob_tcp_dynamic_ipv4_ports"
    found[daemons] = f"{launchers[0]}-{launchers[-1]}"
    return {**found, _FIRST_PORT: str(mpi[0]), _PORT_COUNT: str(len(mpi))}


def open_ports(given: Mapping[str, str]) -> str | None:
    """A range of ports that the firewall must let through for a job with these variables."""
    first, count = given.get(_FIRST_PORT, ""), given.get(_PORT_COUNT, "100")
    if first.isdecimal() and count.isdecimal():
        return f"{first}-{min(int(first) + int(count) - 1, 65_535)}"
    return given.get(_UCX_PORTS) or given.get(PORTS)


def remote_of(checked: Checked, mpirun: Mpirun) -> Remote:
    """What a job needs for the hosts and the network that the check has found."""
    given, network = mpirun.given, checked.network
    own = _OF_USER if _has_other_logins(checked) else ()
    if not network.addresses:
        return Remote(own=own)
    variables, options = dict[str, str](), list[str]()
    # Each rank fills these in for its host.
    of_ranks = variables_for("{address}", "{interface}", is_vpn=network.is_vpn)
    if mpirun.library == "MPICH":
        # With these, it would not use InfiniBand.
        if not any(facts["has_rdma"] for facts in checked.facts):
            of_ranks.update(UCX_NET_DEVICES="{interface}", FI_TCP_IFACE="{interface}")
        if "HYDRA_IFACE" not in given:
            options += ["-localhost", network.addresses[0]]
    else:
        if {NETWORKS, NOT_NETWORKS}.isdisjoint(given):
            # It would also use the interface's IPv6 addresses, which may lead nowhere.
            of_ranks.update({NETWORKS: "{interface}", "OMPI_MCA_btl_tcp_disable_family": "6"})
        if _OF_DAEMONS.isdisjoint(given) and (common := _common_name(checked)):
            name = "PRTE_MCA_prte" if mpirun.major >= 5 else "OMPI_MCA_oob_tcp"
            variables[f"{name}_if_include"] = common
    addresses = dict(zip(checked.names, network.addresses, strict=True))
    if any(facts["same"][what] == MISSING for facts in checked.facts for what in _FOR_RANKS):
        # A program that is not Python; ``as_rank.py`` cannot run before it.
        return Remote(variables, options, own, addresses)
    interfaces = dict(zip(network.addresses, network.interfaces, strict=True))
    of_ranks = {name: value for name, value in of_ranks.items() if name not in given}
    variables[NETWORK] = json.dumps([interfaces, of_ranks], separators=(",", ":"))
    return Remote(variables, options, own, addresses)


def _common_name(checked: Checked) -> str:
    """One name or subnet that means the chosen interface on every host; empty if there is none.

    Open MPI's daemons all get the same setting, and crash at random if it is a list.
    """
    addresses, interfaces, *_ = checked.network
    if len(set(interfaces)) == 1:
        return interfaces[0]
    subnet = IPv4Network(addresses[0])
    while not all(IPv4Address(address) in subnet for address in addresses):
        subnet = subnet.supernet()
    counts = (
        sum(IPv4Address(it) in subnet for it in facts["addresses"]) for facts in checked.facts
    )
    return str(subnet) if set(counts) == {1} else ""


def _has_other_logins(checked: Checked) -> bool:
    """Whether ssh logs in as another user, or with another home, than this process has."""
    try:
        user = pwd.getpwuid(os.getuid())
        own = {(user.pw_name, user.pw_dir)}
    except KeyError:
        own = set()
    return any((facts["user"], facts["home"]) not in own for facts in checked.facts[1:])
