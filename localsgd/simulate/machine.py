"""``Machine``: the measured speed of a machine or cluster, stored in a file for planning.

``measure`` lets first the ranks of each host reduce in shared memory, then one rank per host with
the others, and finally all ranks, to check that the first two explain the total.
"""

from __future__ import annotations

import json
import time
from collections.abc import Callable
from contextlib import suppress
from dataclasses import asdict, dataclass, field
from pathlib import Path
from typing import Any

import numpy as np

from localsgd.checks import checked_count, parse_json, read_text
from localsgd.comm import NON_MEMBER
from localsgd.comm.communicator import Array, Communicator
from localsgd.comm.groups.conversion import CommLike, workers_of
from localsgd.comm.memory import available_bytes
from localsgd.comm.reduction.network import chunk_count
from localsgd.simulate.amounts import bits_a_second
from localsgd.simulate.amounts import seconds as read_seconds
from localsgd.simulate.cluster import Cluster, Link, counts_of, latencies_of
from localsgd.simulate.models import positive

_SMALLEST_BYTES = 4_096
_LEAST_CALLS, _MOST_CALLS, _TURNS, _LONG_ENOUGH_S = 3, 200, 5, 0.3
# The largest all-reduce should take this many times as long as the smallest.
_MANY_LATENCIES = 5


@dataclass(frozen=True)
class Level:
    """Measured all-reduces within hosts or between them.

    Attributes:
        name: "host" or "between".
        ends: the number of workers, or of hosts, that took part.
        payload_bytes: the sizes of the all-reduces, sorted.
        seconds: the median time of each on its slowest rank.
        written: the link in the file, which a user may have edited; it takes precedence.
    """

    name: str
    ends: int
    payload_bytes: tuple[int, ...]
    seconds: tuple[float, ...]
    written: Link | None = field(default=None, compare=False)

    @property
    def link(self) -> Link:
        """The bandwidth and latency that fit the measured times.

        Between hosts, the smallest all-reduce takes only latencies, and the others as long as
        ``Cluster.round_of`` says. Within a host, they are fitted by least squares of relative
        errors to

            seconds = latency + 2 payload (1 - 1/ends) / bandwidth

        If the fit is impossible, for example because disturbed short all-reduces took longer than
        long ones, the latency is 0.
        """
        if self.written is not None:
            return self.written
        bits = 16 * np.array(self.payload_bytes, np.float64) * (1 - 1 / self.ends)
        seconds = np.array(self.seconds)
        if self.name == "between":
            latency_s = float(seconds[0]) / latencies_of(self.ends)
            later_s = float(seconds[-1]) - latency_s
            half_s = later_s / 2
            if self.ends > 2:
                chunks = chunk_count(self.payload_bytes[-1] // self.ends, self.ends)
                half_s = min(half_s, (later_s - latency_s) / (1 + 1 / chunks))
                half_s = min(half_s, later_s - float(seconds[0]))
            if half_s > 0:
                return Link(self.name, float(bits[-1]) / 2 / half_s, latency_s)
        columns = np.stack([1 / seconds, bits / seconds], axis=1)
        latency_s, s_per_bit = np.linalg.lstsq(columns, np.ones(len(bits)), rcond=None)[0]
        if latency_s < 0 or s_per_bit <= 0:
            latency_s = 0.0
            s_per_bit = columns[:, 1].sum() / np.square(columns[:, 1]).sum()
        return Link(self.name, float(1 / s_per_bit), float(latency_s))


@dataclass(frozen=True)
class Machine:
    """Measured hosts and workers.

    Attributes:
        workers: the number of workers on each host.
        levels: the measurements "host" and "between", if there are several workers or hosts.
        payload_bytes: the size of an all-reduce of all workers.
        seconds: how long it took.
        free_bytes: free memory on the host that has the least.
    """

    workers: tuple[int, ...]
    levels: tuple[Level, ...]
    payload_bytes: int
    seconds: float
    free_bytes: int

    @property
    def network(self) -> tuple[Link, ...]:
        """The fitted link of every level."""
        return tuple(level.link for level in self.levels)

    @property
    def predicted_s(self) -> float:
        """The time that the fitted links predict for the all-reduce of all workers.

        If hosts differ, the largest counts.
        """
        cluster = self.cluster(f"{len(self.workers)}x{max(self.workers)}")
        return cluster.round_of(self.payload_bytes // 4, np.float32).seconds

    def cluster(self, hosts: str | None = None) -> Cluster:
        """The measured cluster, or another one with the same links.

        Args:
            hosts: hosts times workers per host, as in ``"4x8"``; None means the measured ones.

        Raises:
            ValueError: if the measured hosts differ in size, or a needed level was not measured.
        """
        if hosts is None:
            if len(set(self.workers)) != 1:
                raise ValueError(
                    "hosts must be given if the measured ones differ in size, got "
                    f"{'+'.join(map(str, self.workers))}"
                )
            hosts = f"{len(self.workers)}x{self.workers[0]}"
        links = {link.name: link for link in self.network}
        count, workers = counts_of(hosts)
        return Cluster(count, workers, links.get("host"), links.get("between"))

    def save(self, path: str | Path) -> None:
        """Writes the measurements and the fitted links as JSON."""
        written = asdict(self)
        for level, link in zip(written["levels"], self.network, strict=True):
            del level["written"]
            level["bandwidth_bit_s"], level["latency_s"] = link.bandwidth_bit_s, link.latency_s
        Path(path).expanduser().write_text(json.dumps(written, indent=2) + "\n")

    @classmethod
    def load(cls, path: str | Path) -> Machine:
        """Reads a file that ``save`` has written; links may have units, as in ``"1Gbit/s"``.

        Raises:
            ValueError: for a file with other contents.
        """
        try:
            read = parse_json(read_text(Path(path).expanduser()))
            levels = tuple(_level(level) for level in read["levels"])
            return cls(
                tuple(checked_count("workers", one, at_least=1) for one in read["workers"]),
                levels,
                checked_count("payload_bytes", read["payload_bytes"], at_least=1),
                positive("seconds", read["seconds"]),
                checked_count("free_bytes", read["free_bytes"], at_least=0),
            )
        except (KeyError, OverflowError, TypeError, ValueError) as error:
            raise ValueError(
                f"{path} must be written by localsgd bench, got {type(error).__name__}: {error}"
            ) from None


def _level(read: dict[str, Any]) -> Level:
    name = str(read["name"])
    if name not in ("host", "between"):
        raise ValueError(f"a level must be host or between, got {name!r}")
    sizes = tuple(checked_count("payload_bytes", n, at_least=1) for n in read["payload_bytes"])
    seconds = tuple(positive("seconds", one) for one in read["seconds"])
    if not sizes or len(sizes) != len(seconds):
        raise ValueError(f"{name} must have seconds for each payload, got {len(seconds)}")
    link = Link(
        name,
        _amount(read, "bandwidth_bit_s", bits_a_second),
        _amount(read, "latency_s", read_seconds),
    )
    return Level(name, checked_count("ends", read["ends"], at_least=2), sizes, seconds, link)


def _amount(read: dict[str, Any], key: str, with_unit: Callable[[str, str], float]) -> float:
    with suppress(ValueError):
        return float(read[key])
    return with_unit(read[key], key)


def measure(
    comm: CommLike,
    *,
    largest_bytes: int = 64 << 20,
    report: Callable[[str], None] = lambda _: None,
) -> Machine:
    """Measures all-reduces within and between the hosts of a group. Collective; takes some seconds.

    Args:
        comm: at least two workers, which should have nothing else to do.
        largest_bytes: the size of the largest all-reduce, at least 64 KiB, which each rank
            allocates. On slow links smaller ones are used.
        report: called with a text at the beginning of each part, on every rank.

    Returns:
        The same result on every rank.

    Raises:
        ValueError: for a group of one, or if ``largest_bytes`` is too small.
    """
    comm = workers_of(comm)
    if comm.size < 2:
        raise ValueError(f"there must be at least 2 workers to measure, got {comm.size}")
    if largest_bytes < 16 * _SMALLEST_BYTES:
        raise ValueError(
            f"largest_bytes must be at least {16 * _SMALLEST_BYTES}, got {largest_bytes}"
        )
    hosts = comm.topology.hosts
    home = comm.topology.host_of[comm.rank]
    report("memory within hosts")
    levels = []
    # If hosts differ in size, a round waits for the largest.
    largest = max(range(len(hosts)), key=lambda host: len(hosts[host]))
    if len(hosts[largest]) > 1:
        within = comm.split(home)
        levels.append(_measured("host", within, largest_bytes, comm, hosts[largest][0]))
        within.close()
    report("links between hosts")
    if len(hosts) > 1:
        first = comm.split(0 if comm.rank == hosts[home][0] else None)
        levels.append(_measured("between", first, largest_bytes, comm, 0))
        if first is not NON_MEMBER:
            first.close()
    report("all workers")
    payload_bytes = min(level.payload_bytes[-1] for level in levels)
    seconds = _seconds(comm, payload_bytes)
    return Machine(
        tuple(len(ranks) for ranks in hosts),
        tuple(levels),
        payload_bytes,
        seconds,
        min(comm.collect(available_bytes())),
    )


def _measured(
    name: str, group: Communicator, largest_bytes: int, comm: Communicator, teller: int
) -> Level:
    """The measurement of a group; rank ``teller``, one of its members, sends it to all ranks."""
    measured = None
    if group is not NON_MEMBER:
        most = _long_enough(group, largest_bytes)
        # All sizes but the smallest exceed the caches, so that the fit describes large payloads.
        sizes = (_SMALLEST_BYTES, most // 2, most)
        measured = [group.size, sizes, [_seconds(group, size) for size in sizes]]
    ends, payloads, seconds = comm.collect(measured)[teller]
    return Level(name, ends, tuple(payloads), tuple(seconds))


def _long_enough(group: Communicator, largest_bytes: int) -> int:
    """A size for which the transfer takes much longer than the latency. Collective."""

    def once(size: int) -> float:
        buffer = group.allocate(size // 4, np.float32)
        # The first messages over distant links are slow, until TCP sends as much at once.
        return min(_timed(group, buffer, 2) for _ in range(2))

    enough_s = max(_LONG_ENOUGH_S, _MANY_LATENCIES * once(_SMALLEST_BYTES))
    size = min(largest_bytes, 1 << 20)
    while size < largest_bytes and once(size) < enough_s:
        size = min(4 * size, largest_bytes)
    return size


def _seconds(group: Communicator, payload_bytes: int) -> float:
    """The median of several measurements; equal on all ranks."""
    buffer = group.allocate(payload_bytes // 4, np.float32)
    buffer[:] = group.rank
    once = _timed(group, buffer, 2)
    calls = int(min(max(_LONG_ENOUGH_S / once, _LEAST_CALLS), _MOST_CALLS))
    turns = _TURNS if calls > _LEAST_CALLS else 1
    return float(np.median([_timed(group, buffer, max(calls // turns, 2)) for _ in range(turns)]))


def _timed(group: Communicator, buffer: Array, calls: int) -> float:
    """The mean time of consecutive all-reduces; equal on all ranks.

    Ranks leave the barrier up to one latency apart, which is spread over all calls.
    """
    group.barrier()
    begin = time.perf_counter()
    for _ in range(calls):
        group.allreduce(buffer, "mean")
    slowest = np.array([time.perf_counter() - begin])
    group.allreduce(slowest, "max")
    return float(slowest[0]) / calls
