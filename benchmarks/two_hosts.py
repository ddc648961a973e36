"""Starts a program as torchrun would, on testbed hosts that each use one core. Needs root."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from collections.abc import Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from functools import cache
from hashlib import sha256
from pathlib import Path
from typing import Any, NamedTuple

from benchmarks.jobs import ROOT
from testbed import Hosts, NotAvailable
from testbed.launch import INTERFACE
from testbed.network import address

WRAP = (sys.executable, "-m", "localsgd.cli", "wrap")
_LIMIT_S = 1500
_QUIET = {"HF_HUB_OFFLINE": "1", "HF_HUB_DISABLE_PROGRESS_BARS": "1", "RUST_LOG": "error"}


class Link(NamedTuple):
    """With ``burst_bytes``, only so much passes at once after a pause, instead of 512 KiB."""

    rate_mbit: float
    ping_ms: int = 0
    burst_bytes: int | None = None

    def __str__(self) -> str:
        rate = self.rate_mbit
        words = f"{rate} Mbit/s" if rate < 1000 else f"{rate / 1000:g} Gbit/s"
        return f"{words}, RTT {self.ping_ms} ms" if self.ping_ms else words


@cache
def source_digest() -> str:
    """Names the folder of saved results, so that those of another source are not used."""
    files = sorted(path for name in ("comm", "localsgd") for path in (ROOT / name).rglob("*.py"))
    return sha256(b"".join(path.read_bytes() for path in files)).hexdigest()[:12]


def launch(
    command: Sequence[str], link: Link | None, result: Path, *, hosts: int = 2
) -> tuple[Any, str]:
    """Runs a command on each host, unless its result is there already.

    Args:
        link: None does not slow the network.

    Returns:
        The JSON in that file, and the messages of rank 0.
    """
    if not result.exists():
        result.parent.mkdir(parents=True, exist_ok=True)
        print(result.stem, flush=True)
        variables = [_of_rank(rank, hosts) for rank in range(hosts)]
        try:
            ended = run_on_hosts([command] * hosts, link, variables)
        except SystemExit:
            result.unlink(missing_ok=True)
            raise
        result.with_suffix(".log").write_text(ended.stderr)
    return json.loads(result.read_text()), result.with_suffix(".log").read_text()


def run_on_hosts(
    commands: Sequence[Sequence[str]], link: Link | None, variables: Sequence[Mapping[str, str]]
) -> subprocess.CompletedProcess[str]:
    """Runs a command on each host, and returns the first one's output; exits if one fails."""
    cores = sorted(os.sched_getaffinity(0))
    rate_gbit, delay_s = (link.rate_mbit / 1000, link.ping_ms / 4000) if link else (None, 0.0)
    burst_bytes = link.burst_bytes if link else None

    def on_host(host: int) -> subprocess.CompletedProcess[str]:
        core = cores[host % len(cores)]
        pinned = ["taskset", "-c", str(core), "env", "-u", "LOCALSGD_LISTEN"]
        own = {**_QUIET, "GLOO_SOCKET_IFNAME": INTERFACE, "OMP_NUM_THREADS": "1", **variables[host]}
        return hosts.run_on(host, [*pinned, *commands[host]], timeout_s=_LIMIT_S, env=own)

    try:
        with (
            Hosts(
                [1] * len(commands), rate_gbit=rate_gbit, delay_s=delay_s, burst_bytes=burst_bytes
            ) as hosts,
            ThreadPoolExecutor() as pool,
        ):
            ended = [*pool.map(on_host, range(len(commands)))]
    except NotAvailable as reason:
        sys.exit(str(reason))
    if any(process.returncode for process in ended):
        sys.exit("".join(process.stderr for process in ended))
    return ended[0]


def _of_rank(rank: int, size: int) -> dict[str, str]:
    """The variables of torchrun."""
    ranks = {"RANK": rank, "WORLD_SIZE": size, "LOCAL_RANK": 0, "LOCAL_WORLD_SIZE": 1}
    master = {"MASTER_ADDR": address(0), "MASTER_PORT": "29500"}
    return {name: str(number) for name, number in ranks.items()} | master
