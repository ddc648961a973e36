"""How the leaders of a ``LeaderPlan`` reduce the sums of their hosts: directly, or in pairs."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Protocol

import numpy as np

from ..communicator import Array
from ..meeting import Cargo, DirectExchange, Header, Outbox, PairExchange, weights_in
from .arithmetic import Arithmetic
from .network import NetworkLayout
from .one_host import Job
from .pairs import pair_weights
from .plan import Host

# Messages, each with the hosts whose shards it has, and the host at its other end.
type Shards = Sequence[tuple[range, int]]


class Sums(Protocol):
    """One leader's messages.

    Attributes:
        own: where the sum of its host goes.
    """

    own: Array

    def offer(self, call: Header, job: Job, arithmetic: Arithmetic) -> Outbox | Cargo:
        """What travels with the headers, once ``own`` is filled."""

    def reduced(self, arithmetic: Arithmetic) -> Array:
        """The reduction over all hosts before the update, once all have entered."""

    def gatherings(self) -> list[tuple[Shards, Shards]]:
        """What it receives and sends, in one step after the other, until it has all shards."""


def sums_of(host: Host, layout: NetworkLayout) -> Sums:
    exchange = host.handshake.exchange
    if isinstance(exchange, PairExchange):
        return PairedSums(host, exchange, layout)
    assert isinstance(exchange, DirectExchange)
    return DirectSums(host, exchange, layout)


class DirectSums:
    """Each leader sends its sum to all others; all ranks have the same weight."""

    def __init__(self, host: Host, exchange: DirectExchange, layout: NetworkLayout) -> None:
        topology = host.topology
        self._mail = host.mail
        self._home = topology.host_of[host.rank]
        self._host_sizes = [float(len(ranks)) for ranks in topology.hosts]
        self._mean = np.empty(sum(layout.sizes), layout.wide)
        nbytes = self._mean.nbytes
        leaders = {ranks[0] for ranks in topology.hosts}
        self._outbox = exchange.outbox([nbytes], only_to=leaders)
        self.own = self._outbox.data[0].view(layout.wide)
        self._terms = [
            self.own if other == self._home else exchange.inbox(other)[:nbytes].view(layout.wide)
            for other in range(len(topology.hosts))
        ]

    def offer(self, call: Header, job: Job, arithmetic: Arithmetic) -> Outbox:
        return self._outbox

    def reduced(self, arithmetic: Arithmetic) -> Array:
        self._mail.received += (len(self._terms) - 1) * self.own.nbytes
        arithmetic.combine(self._terms, self._host_sizes, self._mean)
        return self._mean

    def gatherings(self) -> list[tuple[Shards, Shards]]:
        others = [other for other in range(len(self._terms)) if other != self._home]
        receives = [(range(other, other + 1), other) for other in others]
        sends = [(range(self._home, self._home + 1), other) for other in others]
        return [(receives, sends)]


class PairedSums:
    """In each stage, a leader reduces its value with that of its peer; it is their ``Cargo``."""

    def __init__(self, host: Host, exchange: PairExchange, layout: NetworkLayout) -> None:
        count = sum(layout.sizes)
        dtype = layout.carried
        nbytes = count * dtype.itemsize
        self._host = host
        self._exchange = exchange
        self._stages = exchange.stages
        indices = range(len(self._stages))
        self._outboxes = [exchange.outbox(index, nbytes) for index in indices]
        self._theirs = [exchange.inbox(index)[:nbytes].view(dtype) for index in indices]
        # This host's value before each stage, and after the last.
        self._values = [outbox.data[0].view(dtype) for outbox in self._outboxes]
        last = self._stages[-1]
        if last.has_the_whole:
            self._values.append(self._theirs[-1])
        else:
            self._values.append(np.empty(count, dtype) if last.received else self._values[-1])
        self.own = self._values[0]
        self._terms = [
            (theirs, own) if stage.comes_second else (own, theirs)
            for stage, own, theirs in zip(self._stages, self._values, self._theirs, strict=False)
        ]
        # The weights of the last job, which hold unless the ranks pass their own.
        self._job_weights: Sequence[float] = ()
        self._stage_weights: list[tuple[float, float]] = []
        self._reads_weights = False
        self._arithmetic: Arithmetic | None = None

    def offer(self, call: Header, job: Job, arithmetic: Arithmetic) -> Cargo:
        self._arithmetic = arithmetic
        self._reads_weights = call.weight is not None
        if job.weights is not self._job_weights:
            self._job_weights = job.weights
            self._stage_weights = [self._weigh(index, job) for index in range(len(self._stages))]
        return self

    def _weigh(self, index: int, job: Job) -> tuple[float, float]:
        topology = self._host.topology
        stage = self._stages[index]
        home = topology.host_of[self._host.rank]
        own = stage.sent or range(home, home + 1)
        halves = (stage.received, own) if stage.comes_second else (own, stage.received)
        left, right = (
            [job.weights[rank] for other in half for rank in topology.hosts[other]]
            for half in halves
        )
        return pair_weights([*left, *right], len(left))

    def outbox(self, index: int) -> Outbox:
        return self._outboxes[index]

    def take(self, index: int, table: bytes) -> None:
        stage = self._stages[index]
        self._host.mail.received += self.own.nbytes
        if stage.has_the_whole:
            return
        weights = self._stage_weights[index]
        if self._reads_weights:
            below = weights_in(table)
            received = self._exchange.count_ranks(stage.received)
            weights = pair_weights(below, received if stage.comes_second else len(below) - received)
        left, right = terms = self._terms[index]
        if all(weights):
            assert self._arithmetic is not None
            self._arithmetic.combine(terms, weights, self._values[index + 1])
        else:
            self._values[index + 1][...] = left if weights[0] else right

    def reduced(self, arithmetic: Arithmetic) -> Array:
        # An update would keep the program's objects alive.
        self._arithmetic = None
        return self._values[-1]

    def gatherings(self) -> list[tuple[Shards, Shards]]:
        steps: list[tuple[Shards, Shards]] = []
        for stage in self._stages:
            receives = [(stage.received, stage.peer)] if stage.received else []
            sends = [(stage.sent, stage.peer)] if stage.sent else []
            # The whole would arrive in the memory from which this host sends.
            steps += [([], sends), (receives, [])] if stage.has_the_whole else [(receives, sends)]
        return steps
