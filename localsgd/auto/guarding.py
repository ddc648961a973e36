"""``Checks``: the parts of a ``Guard`` that rounds of fragments cannot apply themselves.

A worker with NaN is found before rounds start, and gets the whole model from the others. Workers
are compared where they must be equal: after a flush, in synchronous training, and in the results
of rounds.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from copy import copy
from dataclasses import replace
from typing import Any

import numpy as np

from localsgd.arrays import Arena, FlatArrays, Layout
from localsgd.auto.schedule import AutoSchedule
from localsgd.engine import Companion, InTurn, Kind
from localsgd.engine.engine import Engine
from localsgd.engine.stream import Stream
from localsgd.outer import ANCHOR


class Checks:
    """Applies the guard of ``AutoSGD``.

    Attributes:
        guard: as the program has passed it.
    """

    def __init__(self, engine: Engine, in_turn: InTurn, plan: AutoSchedule) -> None:
        self._engine, self._in_turn, self._plan = engine, in_turn, plan
        watch = engine.rounds.watch
        self.guard, self._verifier, plan.verify = watch.guard, copy(watch), watch.guard.verify
        watch.guard = replace(self.guard, verify=None)

    @contextmanager
    def around(
        self, kind: Kind, arenas: Sequence[Arena], along: Sequence[Companion], step: int
    ) -> Iterator[None]:
        """A block for all rounds after a step, or for a flush. Collective."""
        left_out = self.guard.not_finite == "leave out" and self._repair(kind, arenas, along, step)
        was_running = [stream for stream in self._in_turn.streams if stream.away]
        yield
        self._engine.rounds.watch.left_out = left_out
        if self.guard.verify is None:
            return
        due = self._engine.rounds.due(kind, step, self._engine.counting.comm, ())
        if kind == "flush" or self._plan.keeps_equal:
            self._verifier.verify(arenas, replace(due, before=step - 1))
            return
        schedule = self._plan.streaming
        for stream in (self._in_turn.streams[index] for index in schedule.arriving(step)):
            if stream.held and not stream.away and (stream in was_running or not schedule.delay):
                is_direct = self._plan.setting.direct
                results: Any = [self._checksum(stream)] if is_direct else stream.fragment.parts
                self._verifier.verify(results, replace(due, before=step - schedule.period))

    def _checksum(self, stream: Stream) -> FlatArrays:
        """That of this host's anchor: after direct rounds, nothing else is equal. Collective."""
        comm, anchors = self._engine.counting.comm, stream.group.kept["outer"].arrays
        own = sum(int(of[ANCHOR].view(np.uint16).sum(dtype=np.uint64)) for of in anchors)
        sums = comm.collect(own, label="the anchor's checksum")
        total = np.array([sum(sums[it] for it in comm.topology.neighbours(comm.rank))], np.float64)
        return FlatArrays(Layout.of({"checksum of the anchor": total}), total)

    def _repair(
        self, kind: Kind, arenas: Sequence[Arena], along: Sequence[Companion], step: int
    ) -> bool:
        """If a worker has NaN, sets all to the mean of the others; returns if it is this one."""
        rounds, counting = self._engine.rounds, self._engine.counting
        due = rounds.due(kind, step, counting.comm, along)
        is_finite = not any(arena.not_finite()[0] for arena in arenas)
        if all(counting.comm.collect_ranks(is_finite, label=due.label())):
            return False
        self._in_turn.land(arenas)
        rounds.watch.left_out = False
        weight = rounds.average(due.group, arenas, counting.weight(0), due.label(), ready=due.ready)
        due.join(weight, left_out=rounds.watch.left_out)
        return rounds.watch.left_out
