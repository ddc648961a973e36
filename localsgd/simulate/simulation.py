"""``simulate``: runs a training function on simulated workers with a virtual clock.

Every worker is a thread that runs the library's normal code, so results have the same bits as on
any other backend with the same layout of hosts. Only time is simulated: ``worker.py`` has the time
of steps, ``mailboxes.py`` that of messages and memory, and ``turns.py`` the order of events.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass

import numpy as np

from localsgd.checks import checked_count, checked_number, make_fields_plain
from localsgd.comm import Communicator, Topology, connect
from localsgd.comm.groups.group import Group
from localsgd.comm.transports import ThreadTransport, run_workers
from localsgd.simulate.cluster import Link, counts_of, parse_network
from localsgd.simulate.mailboxes import Mailboxes, Transfers
from localsgd.simulate.turns import Actor, Stage
from localsgd.simulate.worker import Held, Worker

# Each is a thread.
_MOST_WORKERS = 16_384
# In each collective, every worker sends a message to every other host.
_MOST_MESSAGES = 1 << 18
# So that random delays and losses differ.
_STEPS, _LOSSES = 1, 2


@dataclass(frozen=True)
class Stragglers:
    """Makes random steps of every worker slower.

    Attributes:
        chance: the probability that a step is slow, in [0, 1].
        delay_s: how much longer a slow step takes, in seconds.

    Raises:
        TypeError, ValueError: for a number out of range.
    """

    chance: float
    delay_s: float

    def __post_init__(self) -> None:
        make_fields_plain(self)
        checked_number("chance", self.chance, at_most=1)
        checked_number("delay_s", self.delay_s)

    def of_worker(self, seed: int, rank: int) -> Callable[[int], float]:
        """Returns the delay of a worker's steps; call it once per step, in order."""
        draws = np.random.default_rng([seed, _STEPS, rank])
        return lambda step: self.delay_s if draws.random() < self.chance else 0.0


@dataclass(frozen=True)
class Faults:
    """Every worker is lost after a random time with an exponential distribution.

    Attributes:
        mean_s: the mean of this time, in seconds.

    Raises:
        TypeError, ValueError: unless it is above 0.
    """

    mean_s: float

    def __post_init__(self) -> None:
        make_fields_plain(self)
        checked_number("mean_s", self.mean_s, above=0)

    def of_worker(self, seed: int, rank: int) -> float:
        """The time at which a worker is lost, in seconds."""
        return float(np.random.default_rng([seed, _LOSSES, rank]).exponential(self.mean_s))


type SomeStragglers = Stragglers | Mapping[tuple[int, int], float] | None
type SomeFaults = Faults | Mapping[int, float] | None


@dataclass(frozen=True)
class Simulated[Result]:
    """The result of a simulation. Times are virtual seconds since all workers had met.

    Attributes:
        results: what the function returned on every worker that was not lost, by rank.
        lost: when workers were lost, by rank.
        seconds: when each worker ended, by rank.
        computed_s: the time that each worker spent on steps, by rank.
        rounds: every collective that moved parameters, in the order in which they ended.
        host_bytes: bytes that all workers read and wrote in others' memory on their host.
        between_bytes: bytes that hosts sent to each other, including headers.
    """

    results: list[Result]
    lost: Mapping[int, float]
    seconds: Sequence[float]
    computed_s: Sequence[float]
    rounds: Sequence[Held]
    host_bytes: int
    between_bytes: int

    @property
    def utilization(self) -> float:
        """The share of all workers' time that they spent computing; 1 if no time passed."""
        total = sum(self.seconds)
        return sum(self.computed_s) / total if total else 1.0


def simulate[Result](
    function: Callable[[Communicator], Result],
    *,
    workers: int,
    network: str | Sequence[Link],
    hosts: str | None = None,
    step_time_s: float | None = None,
    speeds: Sequence[float] | None = None,
    stragglers: SomeStragglers = None,
    faults: SomeFaults = None,
    seed: int = 0,
) -> Simulated[Result]:
    """Runs ``function(comm)`` on simulated workers.

    Workers are threads of this process that take turns, so they share global objects of Python,
    such as numpy's global random numbers. Time passes in the local steps that averagers count.

    Args:
        workers: the number of workers, at most 16,384. Multiplied by the number of other hosts it
            can be at most 262,144, as with 512 workers on 512 hosts, or 1,024 on 256 hosts.
        network: the links within and between hosts, as text (see ``parse_network``) or objects. One
            level is enough if the other is not used.
        hosts: hosts times workers per host, as in ``"32x8"``, or the workers of each host, as in
            ``"2+1"``. None gives every worker its own host.
        step_time_s: the time of a local step in seconds; None uses the processor time that the
            function takes here, which differs from run to run.
        speeds: the relative speed of every worker, by rank; with 0.5 steps take twice as long.
        stragglers: delays of steps: ``Stragglers``, or seconds by rank and step (from 1).
        faults: when workers are lost: ``Faults``, or seconds by rank. The others may ``shrink``, as
            in a fault-tolerant job.
        seed: the seed for random stragglers and faults.

    Raises:
        TypeError, ValueError: for an argument that is out of range, or does not fit the workers.
        Exception: the first that a worker raised; with ``faults``, only if no worker is left.
    """
    workers = checked_count("workers", workers, at_least=1, at_most=_MOST_WORKERS)
    topology = topology_of(workers, hosts)
    messages = workers * (len(topology.hosts) - 1)
    if messages > _MOST_MESSAGES:
        raise ValueError(
            f"workers times other hosts must be at most {_MOST_MESSAGES:,} in a simulation, got "
            f"{messages:,} of {workers:,} workers on {len(topology.hosts):,} hosts; put more of "
            f"them on a host, as in hosts='{-(-workers // 8)}x8'"
        )
    links = parse_network(network) if isinstance(network, str) else network
    if step_time_s is not None:
        checked_number("step_time_s", step_time_s)
    speeds = [1.0] * workers if speeds is None else speeds
    if len(speeds) != workers:
        raise ValueError(
            f"speeds must have one value for each of {workers} workers, got {len(speeds)}"
        )
    for rank, speed in enumerate(speeds):
        checked_number(f"the speed of rank {rank}", speed, above=0)
    _check_faults(stragglers, faults, workers)
    checked_count("seed", seed, at_least=0)
    stage, transfers = Stage(), Transfers(topology, links)
    rounds: dict[tuple[int, int], Held] = {}
    made = [
        Worker(
            Actor(rank, topology.host_of[rank]),
            stage,
            transfers,
            rounds,
            step_time_s,
            speeds[rank],
            _delay_of(stragglers, seed, rank),
            _lost_at(faults, seed, rank),
        )
        for rank in range(workers)
    ]
    actors = [worker.actor for worker in made]
    mailboxes = Mailboxes(actors, stage, transfers, fault_tolerant=faults is not None)
    ended = [0.0] * workers

    def work(comm: Communicator) -> Result:
        rank = comm.rank
        mailboxes.joined.add(rank)
        worker = made[rank]
        worker.start(comm.progress)
        try:
            result = function(comm)
            worker.compute()
            return result
        finally:
            ended[rank] = stage.now

    def connected(transport: ThreadTransport) -> Group:
        return connect(transport, hosts=str(topology), pace=made[transport.rank])

    stage.begin(actors)
    results = run_workers(mailboxes, connected, work)
    moved = [held for held in rounds.values() if held.host_bytes + held.between_bytes]
    return Simulated(
        [results[rank] for rank in sorted(results)],
        {rank: ended[rank] for rank in range(workers) if rank not in results},
        ended,
        [worker.computed_s for worker in made],
        sorted(moved, key=lambda held: (held.end_s, held.begin_s)),
        sum(held.host_bytes for held in moved),
        transfers.sent_bytes,
    )


def topology_of(workers: int, hosts: str | None) -> Topology:
    """The layout that ``hosts`` describes for this number of workers."""
    if hosts is None:
        return Topology.of([[rank] for rank in range(workers)])
    if "x" in hosts:
        count, each = counts_of(hosts)
        if count * each != workers:
            raise ValueError(f"hosts must hold {workers} ranks, got {hosts!r} with {count * each}")
        hosts = "+".join([str(each)] * count)
    return Topology.parse(hosts, workers)


def _check_faults(stragglers: SomeStragglers, faults: SomeFaults, workers: int) -> None:
    """Raises for ranks, steps or times that cannot occur."""
    kinds = (
        ("stragglers", stragglers, Stragglers, "{(rank, step): seconds}"),
        ("faults", faults, Faults, "{rank: seconds}"),
    )
    for name, given, kind, form in kinds:
        if given is None or isinstance(given, kind):
            continue
        has_steps = kind is Stragglers
        if not isinstance(given, Mapping) or any(isinstance(x, tuple) != has_steps for x in given):
            raise TypeError(f"{name} must be {kind.__name__} or a dict {form}, got {given!r}")
        for key, seconds in given.items():
            rank, step = key if isinstance(key, tuple) else (key, 1)
            if not 0 <= rank < workers:
                raise ValueError(f"{name} must name ranks from 0 to {workers - 1}, got {rank}")
            if step < 1:
                raise ValueError(f"{name} must name steps from 1, got {step}")
            if not seconds >= 0:
                raise ValueError(f"{name} must be seconds of at least 0, got {seconds}")


def _delay_of(stragglers: SomeStragglers, seed: int, rank: int) -> Callable[[int], float]:
    """Returns the delay of a worker's steps; call it for steps 1, 2, 3, …."""
    if stragglers is None:
        return lambda step: 0.0
    if isinstance(stragglers, Stragglers):
        return stragglers.of_worker(seed, rank)
    return lambda step: stragglers.get((rank, step), 0.0)


def _lost_at(faults: SomeFaults, seed: int, rank: int) -> float:
    """The time at which a worker is lost; infinity if it is not."""
    if faults is None:
        return math.inf
    if isinstance(faults, Faults):
        return faults.of_worker(seed, rank)
    return faults.get(rank, math.inf)
