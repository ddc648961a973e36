"""Predicts how long a recorded run would have taken on another link between its hosts.

The run keeps its own time for computing, compressing, validating and waiting for slow ranks. What
it has waited for its link is replaced by the time of its bytes on the other link, by the model of
``plan`` with TCP's headers and with queues at the receivers. In a run on one host, each worker
counts as a host.
"""

from __future__ import annotations

from bisect import bisect_right
from dataclasses import replace
from itertools import accumulate
from statistics import fmean
from typing import NamedTuple

import numpy as np

from localsgd.comm.meeting import SMALL_BYTES, paired_bytes
from localsgd.comm.reduction.network import chunk_count
from localsgd.comm.topology import PAIRED_HOSTS
from localsgd.operations.telemetry.curves import JointRound, Point, curves_of, joint_rounds
from localsgd.operations.telemetry.lines import Run
from localsgd.operations.telemetry.time_split import step_time_s
from localsgd.simulate.cluster import Cluster, Link, latencies_of, parse_network

# Of a full Ethernet frame, the part that TCP has for data.
_PAYLOAD_SHARE = 1448 / 1514


class _InRounds(NamedTuple):
    """A worker's traffic in rounds, and how much longer they take on the other link."""

    nbytes: float = 0.0
    calls: float = 0.0
    waited_s: float = 0.0
    added_s: float = 0.0


def link_between_hosts(network: str) -> Link:
    """That of a text such as ``100Mbit/s,50ms`` or ``host=50GB/s,1us; wan=100Mbit/s,50ms``."""
    levels = parse_network(network)
    if len(levels) > 2 or levels[-1].name == "host":
        raise ValueError(
            f"network must have one link between hosts, as in '100Mbit/s,50ms', got {network!r}"
        )
    return levels[-1]


def predicted_curves(run: Run, link: Link) -> dict[str, list[Point]]:
    """The curves of a run, with the seconds that it would have needed on this link.

    Raises:
        ValueError: for asynchronous training, and for compression that has not acted.
    """
    prediction = _Prediction(run, link)
    return {
        name: [replace(point, seconds=prediction.seconds(point)) for point in curve]
        for name, curve in curves_of(run).items()
    }


class _Prediction:
    def __init__(self, run: Run, link: Link) -> None:
        self._has_one_host = run.host_count == 1
        if run.merges or run.takes:
            raise ValueError(f"--network needs synchronous rounds, but {run.name} is asynchronous")
        if self._has_one_host and run.size > 1 and any(job.has_codec for job in run.jobs):
            raise ValueError(
                f"{run.name} ran on one host, where nothing is compressed, so its bytes and its "
                "loss are not those on a link: run it with localsgd run --layout 1+1, with a 1 for "
                "each worker"
            )
        self._run = run
        self._link = replace(link, bandwidth_bit_s=link.bandwidth_bit_s * _PAYLOAD_SHARE)
        self._step_s = step_time_s(run)
        self._workers_per_host = 1 if self._has_one_host else run.size / run.host_count
        rounds = joint_rounds(run)
        self._moments = [joint.moment for joint in rounds]
        self._in_rounds = list(accumulate(map(self._round, rounds), _add, initial=_InRounds()))

    def seconds(self, point: Point) -> float:
        in_rounds = self._in_rounds[bisect_right(self._moments, point.moment)]
        seconds = point.seconds + in_rounds.added_s
        # Averages of gradients, and the program's own collectives.
        nbytes = max(point.nbytes - in_rounds.nbytes, 0.0)
        calls = point.calls - in_rounds.calls
        if calls > 0:
            workers = self._run.jobs[point.moment.job].size
            seconds += self._link_s(nbytes, calls, workers, has_two_trips=False)
            if not self._has_one_host:
                seconds -= max(point.waited_s - in_rounds.waited_s, 0.0)
        return seconds

    def _round(self, joint: JointRound) -> _InRounds:
        lines = joint.lines
        first = lines[0]
        nbytes = fmean(line.host_bytes if self._has_one_host else line.sent for line in lines)
        added_s = 0.0
        if nbytes:
            job = self._run.jobs[first.job]
            is_plain = first.kind == "flush" or first.step <= job.warmup_steps
            has_two_trips = not is_plain and (job.has_outer_step or job.has_codec)
            calls = max(first.calls, 1)
            link_s = self._link_s(nbytes, calls, first.workers, has_two_trips=has_two_trips)
            # The last rank to arrive has waited only for the link.
            waited_s = min(min(line.waited_s, line.paused_s) for line in lines)
            added_s = max(link_s - first.delay * self._step_s, 0.0) - waited_s
        return _InRounds(nbytes, first.calls, fmean(line.waited_s for line in lines), added_s)

    def _link_s(self, nbytes: float, calls: float, workers: int, *, has_two_trips: bool) -> float:
        """The time of collectives in which each worker sends ``nbytes`` in all."""
        if workers == 1:
            return 0.0
        hosts = max(2, round(workers / self._workers_per_host))
        to_each_host = nbytes / calls * self._workers_per_host / (hosts - 1)
        # Workers send each other a small buffer whole. Otherwise, each part makes two trips.
        may_be_whole = not has_two_trips and (self._has_one_host or hosts < PAIRED_HOSTS)
        is_whole = may_be_whole and to_each_host <= SMALL_BYTES
        model_bytes = max(4, round(to_each_host if is_whole else to_each_host * hosts / 2))
        is_direct = is_whole and hosts < PAIRED_HOSTS
        cost = Cluster(hosts, 1, None, self._link).round_of(
            model_bytes // 4, np.float32, updates=has_two_trips, direct=is_direct
        )
        return calls * (cost.seconds + (0.0 if is_whole else self._queued_s(model_bytes, hosts)))

    def _queued_s(self, model_bytes: int, hosts: int) -> float:
        """What the model of ``plan`` leaves out of a round whose parts go to their owners."""
        if hosts >= PAIRED_HOSTS and model_bytes <= paired_bytes(hosts):
            return 0.0
        part_bytes = -(-model_bytes // hosts)
        chunks = chunk_count(part_bytes, hosts)
        # Hosts send to one owner at once, so on its link a chunk waits for half of the others.
        seconds = (hosts - 2) / 2 * 8 * part_bytes / chunks / self._link.bandwidth_bit_s
        if hosts >= PAIRED_HOSTS and chunks == 1:
            # A short part leaves only after the headers.
            seconds += latencies_of(hosts) * self._link.latency_s
        return seconds


def _add(before: _InRounds, more: _InRounds) -> _InRounds:
    return _InRounds(*map(sum, zip(before, more, strict=True)))
