"""Keeps a rank from waiting silently while MPI starts and connects.

    start_watch.py RANK SAY_S DEADLINE_S     until its standard input ends

No Python thread runs while MPI starts, so a child process watches the rank. It prints that the
rank waits, and ends it after the deadline, or if one of its connections gets no answer. This file
is run by its path, and uses only the standard library.
"""

from __future__ import annotations

import math
import os
import select
import signal
import socket
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext, suppress
from pathlib import Path

_SAY_S = 30.0
# TCP itself gives up after two minutes.
_CONNECTING_S = 20.0
_LOOK_EVERY_S = 0.5
# The state of a socket that waits for an answer, and the first port that MPI may use.
_SYN_SENT, _FIRST_PORT = "02", 1024
# The launchers' variables for the number of ranks, and for those of this host.
_SIZES = {
    "OMPI_COMM_WORLD_SIZE": "OMPI_COMM_WORLD_LOCAL_SIZE",
    "PMI_SIZE": "MPI_LOCALNRANKS",
    "MV2_COMM_WORLD_SIZE": "MV2_COMM_WORLD_LOCAL_SIZE",
}


def has_other_hosts() -> bool:
    """Whether the launcher says that the job has several hosts."""
    for everywhere, here in _SIZES.items():
        if everywhere in os.environ and here in os.environ:
            return os.environ[everywhere] != os.environ[here]
    return os.environ.get("SLURM_STEP_NUM_NODES", "1") != "1"


def watched_start(deadline_s: float) -> AbstractContextManager[None]:
    """Watches this rank while it waits for all others to start MPI."""
    if _rank() in ("0", "1"):
        return _watched(min(_SAY_S, deadline_s / 2), deadline_s)
    return watched_connections()


def watched_connections() -> AbstractContextManager[None]:
    """Watches only this rank's connections to other hosts."""
    return _watched(math.inf, math.inf) if has_other_hosts() else nullcontext()


def _rank() -> str:
    return os.environ.get("PMIX_RANK") or os.environ.get("PMI_RANK") or os.environ.get("PMI_ID", "")


@contextmanager
def _watched(say_s: float, deadline_s: float) -> Iterator[None]:
    command = [sys.executable, "-I", "-S", __file__, _rank(), str(say_s), str(deadline_s)]
    try:
        watcher = subprocess.Popen(command, stdin=subprocess.PIPE, start_new_session=True)
    except OSError:
        # The job can run without it.
        yield
        return
    with watcher:
        try:
            yield
        finally:
            watcher.kill()


def main() -> None:
    rank, say_s, deadline_s = f"rank {sys.argv[1]}", float(sys.argv[2]), float(sys.argv[3])
    process, waited_s, since = os.getppid(), 0.0, dict[tuple[str, str, int], float]()
    while not select.select([0], [], [], _LOOK_EVERY_S)[0]:
        # Not by the clock, since the whole job may be suspended for a while.
        waited_s += 0.0 if _is_stopped(process) else _LOOK_EVERY_S
        since = {ends: since.get(ends, waited_s) for ends in _connecting(process)}
        waiting = f"{rank} has waited {waited_s:.0f} s for all ranks to call world()"
        for (source, address, port), begin_s in since.items():
            if waited_s - begin_s >= _CONNECTING_S:
                _end(
                    process,
                    f"{rank} on {socket.gethostname()} ({source}) cannot reach another host at "
                    f"{address}, TCP port {port}: no answer within {_CONNECTING_S:g} s. Open the "
                    "firewall, or name the network that joins the hosts in "
                    "OMPI_MCA_btl_tcp_if_include (Open MPI) or UCX_NET_DEVICES (MPICH); `localsgd "
                    "run --hosts` finds it",
                )
                return
        if waited_s >= deadline_s:
            _end(process, f"{waiting} (deadline {deadline_s:g} s)")
            return
        if waited_s >= say_s:
            print(f"localsgd: {waiting}", file=sys.stderr, flush=True)
            say_s *= 2


def _end(process: int, reason: str) -> None:
    print(f"localsgd: {reason}", file=sys.stderr, flush=True)
    # A launcher does not read the output any more when the job has failed.
    time.sleep(_LOOK_EVERY_S)
    # SIGKILL would be reported as a lack of memory, unlike this.
    for number in (signal.SIGALRM, signal.SIGKILL):
        if os.getppid() == process:
            os.kill(process, number)
            time.sleep(_LOOK_EVERY_S)


def _is_stopped(process: int) -> bool:
    with suppress(OSError):
        return Path(f"/proc/{process}/stat").read_text().rpartition(") ")[2].startswith("T")
    return False


def _connecting(process: int) -> Iterator[tuple[str, str, int]]:
    """The connections of a process that wait for an answer: source, address and port."""
    with suppress(OSError):
        rows = [line.split() for line in Path("/proc/net/tcp").read_text().splitlines()]
        waiting = {f"socket:[{row[9]}]": row for row in rows if row[3] == _SYN_SENT}
        for file in Path(f"/proc/{process}/fd").iterdir() if waiting else ():
            with suppress(OSError, KeyError):
                (source, _), (address, port) = map(_decoded, waiting[os.readlink(file)][1:3])
                if port >= _FIRST_PORT:
                    yield source, address, port


def _decoded(end: str) -> tuple[str, int]:
    address, port = (int(part, 16) for part in end.split(":"))
    return socket.inet_ntoa(address.to_bytes(4, sys.byteorder)), port


if __name__ == "__main__":
    main()
