"""Figures of a training's rounds: bytes, waiting, and how far the workers drift apart."""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np

from localsgd.arrays import Arena
from localsgd.checks import agreed_among, words_of
from localsgd.comm import NON_MEMBER
from localsgd.comm.communicator import Array, Communicator
from localsgd.core.averager import ModelAverager
from localsgd.core.deciding import is_fixed
from localsgd.core.listeners import Kind, Listener, Round
from localsgd.core.schedules import Schedule, Streaming
from localsgd.store import Owner


class Spread(Listener):
    """An observer that measures this worker's distance from the mean before some rounds.

    Attributes:
        measured: the last measurement. ``distance2`` is ‖x_i − mean‖². ``cosine`` is that between
            ``anchor − x_i`` and ``anchor − mean``, where the anchor is the common result of the
            last round, and ``moved2`` is ‖anchor − x_i‖².
    """

    def __init__(self, averager: ModelAverager, schedule: Schedule | None) -> None:
        """Collective. ``schedule`` counts rounds; None never measures.

        Raises:
            TypeError, ValueError: for another schedule, fragments, or asynchronous training.
        """

        is_streaming = isinstance(averager.schedule, Streaming)
        has_fragments = is_streaming and averager.rule.arrays.are_of_fragments

        def prepare() -> Schedule | None:
            if schedule is not None and not is_fixed(schedule):
                raise TypeError(f"spread must be a schedule such as every(10), got {schedule!r}")
            if schedule is not None and not averager.rule.is_collective:
                raise ValueError(
                    f"spread must be None with asynchronous training, got {schedule!r}"
                )
            if schedule is not None and has_fragments:
                raise ValueError(f"spread must be None with fragments, got {schedule!r}")
            return schedule

        comm = NON_MEMBER if averager.rule.is_catching_up else averager.comm
        self._schedule = agreed_among(comm, "spread", prepare, lambda it: [words_of(it)])
        self._averager = Owner(averager)
        self._anchor: list[Array] | None = None
        self.measured: dict[str, float] = {}

    def is_due(self, group: Communicator) -> bool:
        """Whether the next round, which is one of this group, is measured."""
        averager = self._averager()
        due = self._schedule is not None and self._schedule.due(averager.rounds + 1)
        return due and group.size == averager.comm.size

    def before(self, arenas: Sequence[Arena], group: Communicator, kind: Kind, step: int) -> None:
        if not self.is_due(group):
            return
        mean = self._averager().mean_of(arenas)
        distance2 = own2 = all2 = product = 0.0
        for index, arena in enumerate(arenas):
            for name, values in arena.layout.views(arena.read()).items():
                value, centre = values.astype(np.float64), mean[name].astype(np.float64)
                distance2 += float(np.vdot(value - centre, value - centre))
                if self._anchor is not None:
                    anchor = arena.layout.views(self._anchor[index])[name].astype(np.float64)
                    own, of_all = anchor - value, anchor - centre
                    own2 += float(np.vdot(own, own))
                    all2 += float(np.vdot(of_all, of_all))
                    product += float(np.vdot(own, of_all))
        self.measured = {"distance2": distance2}
        if own2 > 0 and all2 > 0:
            self.measured |= {"cosine": product / (own2 * all2) ** 0.5, "moved2": own2}

    def after(self, arenas: Sequence[Arena], held: Round) -> None:
        if self._schedule is not None and held.group.size == self._averager().comm.size:
            self._anchor = [arena.read().copy() for arena in arenas] if held.equal else None


def metrics_of(averager: ModelAverager) -> dict[str, float]:
    """The result of ``PostLocalSGDOptimizer.metrics``, without the prefix."""
    rounds = averager.rule.rounds
    traffic = averager.traffic + rounds.gradient_traffic + rounds.checkpoint_traffic
    found: dict[str, float] = {
        "rounds": averager.rounds,
        "sent_bytes": traffic.sent,
        "host_bytes": traffic.host_read + traffic.host_written,
        "comm_s": traffic.seconds,
        "waited_s": traffic.waited_s,
    }
    for observer in averager.listeners:
        if isinstance(observer, Spread) and observer.measured:
            found["distance"] = observer.measured["distance2"] ** 0.5
    return found
