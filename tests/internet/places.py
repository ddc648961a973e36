"""Hosts in different places for tests, and commands as their users type them."""

from __future__ import annotations

import subprocess
import sys
from collections.abc import Iterator, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path

from integration.on_hosts import hosts_up, not_run
from support.pages import ROOT, blocks
from support.watchdog import JOB_S
from testbed import Hosts
from testbed.enter import AGENT, TEMPORARY
from testbed.internet import DESKTOP, PUBLIC, RENTED, name_hosts, separate, shell
from testbed.packages import INSTALL_WIREGUARD, missing_for_wireguard

# Prints the weights when it has learned them.
TRAINING = """
import torch
from localsgd.torch import AutoSGD, world

comm, model = world(), torch.nn.Linear(3, 1, bias=False)
torch.manual_seed(comm.rank)
optimizer = AutoSGD(torch.optim.SGD(model.parameters(), lr=0.1), model=model)

def train(steps):
    for _ in range(steps):
        x = torch.randn(16, 3)
        optimizer.zero_grad()
        (model(x)[:, 0] - x @ torch.tensor([1.0, 2.0, 3.0])).square().mean().backward()
        optimizer.step()

with optimizer:
    train(100)
    # meanwhile
weights = comm.collect(model.weight[0].tolist())
assert weights == weights[:1] * comm.size
if comm.rank == 0:
    print(f"hosts {comm.topology} learned", [round(weight) for weight in weights[0]])
"""
LEARNED = "hosts 1+1 learned [1, 2, 3]"
_CHOICES = ("LOCALSGD_LISTEN", "GLOO_SOCKET_IFNAME", "NCCL_SOCKET_IFNAME")


@contextmanager
def places(count: int, **link: float) -> Iterator[Hosts]:
    """Hosts with a stand-in for ssh, on a system with programs for tunnels and firewalls."""
    if missing := missing_for_wireguard():
        not_run(f"there is no {', '.join(missing)}: {INSTALL_WIREGUARD}")
    with hosts_up([1] * count, **link) as hosts:
        shell(hosts, 0, f"mkdir /dev/shm/bin; cp {AGENT} /dev/shm/bin/ssh")
        yield hosts


@contextmanager
def joined_by_vpn() -> Iterator[Hosts]:
    """The two machines of docs/internet.md, after its commands for WireGuard."""
    page = ROOT / "docs/internet.md"
    key, on_rented, on_desktop = (
        f'sudo() {{ "$@"; }}\n{block}' for block in blocks(page, "bash") if "wg" in block
    )
    with places(3, rate_gbit=0.05, delay_s=0.01) as hosts:
        separate(hosts)
        keys = [shell(hosts, host, key).strip() for host in (DESKTOP, RENTED)]
        known = {"DESKTOP_KEY": keys[0], "RENTED_KEY": keys[1], "RENTED_ADDRESS": PUBLIC}
        shell(hosts, RENTED, on_rented, known)
        shell(hosts, DESKTOP, on_desktop, known)
        name_hosts(hosts, {"10.8.0.2": ("10.8.0.2", RENTED), "rented": ("10.8.0.2", RENTED)})
        yield hosts


def typed(
    hosts: Hosts,
    host: int,
    line: str,
    python: str = sys.executable,
    limit_s: float = JOB_S,
    **variables: str,
) -> subprocess.CompletedProcess[str]:
    """Runs a line of the shell on a host, in an activated environment without settings."""
    path = f"/dev/shm/bin:{Path(python).parent}:/usr/sbin:/usr/bin:/bin"
    # MPICH would find that the hosts share a kernel.
    usual = {"PATH": path, "TMPDIR": TEMPORARY, "OMP_NUM_THREADS": "1", "UCX_TLS": "tcp,self"}
    command = ["bash", "-c", f"unset {' '.join(_CHOICES)}; exec {line}"]
    try:
        return hosts.run_on(host, command, timeout_s=limit_s, env={**usual, **variables})
    except subprocess.TimeoutExpired as late:
        raise AssertionError(f"{line} has not ended:\n{late.output}\n{late.stderr}") from None


def on_both(
    hosts: Hosts, line: str, variables: Sequence[dict[str, str]]
) -> list[subprocess.CompletedProcess[str]]:
    """Runs a line on two hosts at once, each with its variables."""
    with ThreadPoolExecutor() as pool:
        jobs: list[Future[subprocess.CompletedProcess[str]]] = [
            pool.submit(typed, hosts, host, line, **own) for host, own in enumerate(variables)
        ]
    return [job.result() for job in jobs]
