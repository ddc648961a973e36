"""What limits TCP between distant hosts, and the kernel settings that lift the limit.

A connection carries at most one buffer of data per round trip. Only root can enlarge the buffers,
but with Open MPI any user can spread the messages over several connections. Each connection also
counts toward the limit of open files.
"""

from __future__ import annotations

import resource
from contextlib import suppress
from pathlib import Path

from ..support.units import rate_in_words, seconds_in_words
from .settings import CONNECTIONS

_KERNEL = Path("/proc/sys/net/ipv4")
_BUFFER_BYTES = 128 << 20
# The settings for distant links, by their names below ``net.ipv4``.
FOR_DISTANT_LINKS = {
    "tcp_wmem": f"4096 16384 {_BUFFER_BYTES}",
    "tcp_rmem": f"4096 131072 {_BUFFER_BYTES}",
    "tcp_slow_start_after_idle": "0",
}
# The number of connections that gets most of the way without these.
WITHOUT_ROOT = 7
# Full buffers have 0.7 of their size in transit, and a round also has a beginning and an end.
_FULL = 0.45
# After a pause, a connection sends 10 packets and doubles that in each round trip. Four such
# round trips are worth avoiding, unless they are short.
_SLOW_START_BYTES, _SLOW_START_S = 10 * 1448 << 4, 0.01
# Open MPI may connect to a rank over each network that both have; this allows for four.
_USUAL_LINKS = 4


class Connections:
    """The TCP connections of this process.

    Attributes:
        per_peer: over how many of them the messages to one rank are spread.
        can_be_more: whether the user can choose that number.
    """

    per_peer = 1
    can_be_more = False


def allow_connections(ranks: int) -> None:
    """Raises the soft limit of open files if connections to all ranks would take over half of it.

    The start needs few connections, but ``gather`` and the messages about late or failed ranks may
    reach every rank. MPI hangs if it cannot accept a connection.
    """
    wanted = 2 * ranks * max(Connections.per_peer, _USUAL_LINKS)
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    if hard != resource.RLIM_INFINITY:
        wanted = min(wanted, hard)
    if soft != resource.RLIM_INFINITY and soft < wanted:
        # The system may allow less than the hard limit, and most jobs need far fewer files.
        with suppress(OSError, ValueError):
            resource.setrlimit(resource.RLIMIT_NOFILE, (wanted, hard))


def tcp_advice(round_trip_s: float, bandwidth_bit_s: float, *, peers: int = 1) -> str | None:
    """Says which kernel settings limit a link between hosts, and how to change them.

    Reads the settings of this host; not collective.

    Args:
        round_trip_s: the time to another host and back.
        bandwidth_bit_s: the rate at which this host was seen to send.
        peers: the pairs of ranks that share this rate: other hosts times ranks per host.

    Returns:
        A message for the user; None if the settings are not the limit, or cannot be read.
    """
    try:
        names = (*FOR_DISTANT_LINKS, "tcp_congestion_control")
        sending, receiving, restarts, control = ((_KERNEL / n).read_text().split() for n in names)
    except OSError:
        return None
    in_transit = bandwidth_bit_s / 8 * round_trip_s / (peers * Connections.per_peer)
    buffer_bytes = min(int(sending[-1]), int(receiving[-1]))
    # BBR keeps its rate over a pause.
    starts_slowly = restarts != ["0"] and control != ["bbr"] and round_trip_s >= _SLOW_START_S
    if buffer_bytes < _BUFFER_BYTES and in_transit >= _FULL * buffer_bytes:
        cause = f"TCP's buffers of {buffer_bytes / 2**20:.3g} MiB limit the bandwidth"
    elif starts_slowly and in_transit >= _SLOW_START_BYTES:
        cause = "TCP starts slowly after each pause between rounds"
    else:
        return None
    settings = " ".join(f"net.ipv4.{name}='{value}'" for name, value in FOR_DISTANT_LINKS.items())
    advice = (
        f"At {rate_in_words(bandwidth_bit_s)} and a round trip of "
        f"{seconds_in_words(round_trip_s)}, {cause}. For faster rounds, run this on every host "
        f"and start the job again:\n    sudo sysctl -w {settings}"
    )
    if Connections.can_be_more and Connections.per_peer == 1:
        advice += f"\nWithout root, start the job with {CONNECTIONS}={WITHOUT_ROOT}."
    return advice
