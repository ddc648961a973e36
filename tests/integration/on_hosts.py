"""Hosts on one machine for tests; where there can be none, the run says so at its end."""

from __future__ import annotations

import os
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from testbed import Hosts, NotAvailable

ROOT = Path(__file__).resolve().parents[2]

NOT_RUN: set[str] = set()

# With a file and a command as arguments: saves the packets of a host's link while the command runs.
# The stand-in for ssh does not use the link.
RECORD_LINK = """
import socket, subprocess, sys
with socket.socket(socket.AF_PACKET, socket.SOCK_RAW, socket.htons(3)) as link:
    link.bind(("eth0", 0))
    link.settimeout(0.1)
    job = subprocess.Popen(sys.argv[2:])
    with open(sys.argv[1], "wb") as file:
        while True:
            try:
                file.write(link.recv(1 << 17))
            except TimeoutError:
                if job.poll() is not None:
                    sys.exit(job.returncode)
"""


def not_run(reason: str) -> None:
    """Ends a test that this system cannot run, and has the run say so at its end.

    With ``LOCALSGD_REQUIRE_HOSTS=1``, as in CI, that is a failure.
    """
    if os.environ.get("LOCALSGD_REQUIRE_HOSTS") == "1":
        pytest.fail(f"LOCALSGD_REQUIRE_HOSTS is 1, but {reason}", pytrace=False)
    NOT_RUN.add(reason)
    pytest.skip(f"not run: {reason}")


@contextmanager
def hosts_up(ranks: list[int], **link: float) -> Iterator[Hosts]:
    """Hosts for a test, or the test is not run; ``link`` as ``Hosts`` has it."""
    hosts = Hosts(ranks, **link)
    try:
        hosts.__enter__()
    except NotAvailable as reason:
        not_run(str(reason))
    try:
        yield hosts
    finally:
        hosts.close()


def interpreter(library: str) -> str:
    """The Python whose environment has an MPI library."""
    if library == "openmpi":
        return sys.executable
    python = Path(os.environ.get("LOCALSGD_MPICH_PYTHON", ROOT / ".venv-mpich/bin/python"))
    if not python.exists():
        not_run(f"there is no environment with MPICH ({python})")
    return str(python)
