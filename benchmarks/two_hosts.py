"""Starts a program as torchrun would, on testbed hosts with one core each. Needs root."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any, NamedTuple

from testbed import Hosts, NotAvailable
from testbed.launch import INTERFACE
from testbed.network import address

WRAP = (sys.executable, "-m", "localsgd.cli", "wrap")
_LIMIT_S = 1500


class Link(NamedTuple):
    rate_mbit: int
    ping_ms: int = 0

    def __str__(self) -> str:
        rate = self.rate_mbit
        words = f"{rate} Mbit/s" if rate < 1000 else f"{rate / 1000:g} Gbit/s"
        return f"{words}, ping {self.ping_ms} ms" if self.ping_ms else words


def launch(command: Sequence[str], link: Link | None, result: Path) -> tuple[Any, str]:
    """Runs a command on two hosts, or without a link on one, unless its result is there already.

    Returns:
        The JSON in that file, and the messages of rank 0.
    """
    if not result.exists():
        try:
            _run(command, link, result)
        except NotAvailable as reason:
            sys.exit(str(reason))
    return json.loads(result.read_text()), result.with_suffix(".log").read_text()


def _run(command: Sequence[str], link: Link | None, result: Path) -> None:
    result.parent.mkdir(parents=True, exist_ok=True)
    size, cores = 2 if link else 1, sorted(os.sched_getaffinity(0))
    rate_gbit, delay_s = (link.rate_mbit / 1000, link.ping_ms / 4000) if link else (None, 0.0)

    def on_host(host: int) -> subprocess.CompletedProcess[str]:
        pinned = ["taskset", "-c", str(cores[host]), "env", "-u", "LOCALSGD_LISTEN", *command]
        return hosts.run_on(host, pinned, timeout_s=_LIMIT_S, env=_variables(host, size))

    print(result.stem, flush=True)
    with (
        Hosts([1] * size, rate_gbit=rate_gbit, delay_s=delay_s) as hosts,
        ThreadPoolExecutor() as pool,
    ):
        ended = [*pool.map(on_host, range(size))]
    result.with_suffix(".log").write_text(ended[0].stderr)
    if any(process.returncode for process in ended):
        result.unlink(missing_ok=True)
        sys.exit("".join(process.stderr for process in ended))


def _variables(rank: int, size: int) -> dict[str, str]:
    """Those of torchrun, and what keeps the libraries quiet."""
    variables = {"RANK": rank, "WORLD_SIZE": size, "LOCAL_RANK": 0, "LOCAL_WORLD_SIZE": 1}
    named = {"MASTER_ADDR": address(0), "MASTER_PORT": 29500, "GLOO_SOCKET_IFNAME": INTERFACE}
    quiet = {"HF_HUB_OFFLINE": 1, "HF_HUB_DISABLE_PROGRESS_BARS": 1, "RUST_LOG": "error"}
    return {
        name: str(it) for name, it in (variables | named | quiet | {"OMP_NUM_THREADS": 1}).items()
    }
