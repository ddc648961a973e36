"""``StreamGuard``: applies a ``Guard`` to rounds of fragments, none of which has the whole model.

A worker with NaN is found before rounds start, and gets the whole model from the others. Workers
are compared where they must be equal: after a flush, in synchronous training, and in the results
of rounds.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import replace
from typing import Any

import numpy as np

from localsgd.arrays import Arena, FlatArrays, Layout
from localsgd.averagers.streaming.stream import Stream
from localsgd.core.rounds import Due, Rounds
from localsgd.core.schedules import Streaming
from localsgd.outer import ANCHOR


class StreamGuard:
    """The checks of one averager before and after all rounds of a step."""

    def __init__(self, rounds: Rounds, apply_all: Callable[[Sequence[Arena]], None]) -> None:
        """``apply_all`` applies the results of all running rounds."""
        self._counting = rounds.counting
        self._rounds = rounds
        self._apply_all = apply_all

    @contextmanager
    def repairing(self, arenas: Sequence[Arena], due: Due) -> Iterator[None]:
        """A block before which a worker with NaN gets the mean of the others. Collective."""
        watch = self._rounds.watch
        left_out = watch.guard.not_finite == "leave out" and self._repair(arenas, due)
        yield
        watch.left_out = left_out

    def verify_equal(self, arenas: Sequence[Arena], due: Due) -> None:
        """Compares the parameters, if that is due after this step. Collective."""
        self._rounds.watch.verify(arenas, replace(due, before=due.step - 1))

    def verify_result(
        self, stream: Stream, due: Due, streaming: Streaming, *, is_direct: bool
    ) -> None:
        """Compares the result of a round that has just arrived, if that is due. Collective."""
        if (
            self._rounds.watch.guard.verify is not None
            and stream.has_result
            and not stream.is_running
        ):
            results: Any = [self._checksum(stream)] if is_direct else stream.fragment.parts
            self._rounds.watch.verify(results, replace(due, before=due.step - streaming.period))

    def _checksum(self, stream: Stream) -> FlatArrays:
        """That of this host's anchor: after direct rounds, nothing else is equal. Collective."""
        comm, kept = self._counting.comm, stream.group.kept["outer"].arrays
        own = sum(int(arrays[ANCHOR].view(np.uint16).sum(dtype=np.uint64)) for arrays in kept)
        sums = comm.collect(own, label="the anchor's checksum")
        of_host = sum(sums[rank] for rank in comm.topology.neighbours(comm.rank))
        total = np.array([of_host], np.float64)
        return FlatArrays(Layout.of({"checksum of the anchor": total}), total)

    def _repair(self, arenas: Sequence[Arena], due: Due) -> bool:
        """If a worker has NaN, sets all to the mean of the others; returns if it is this one."""
        rounds, label = self._rounds, due.label()
        is_finite = not any(arena.not_finite()[0] for arena in arenas)
        if all(due.group.collect_ranks(is_finite, label=label)):
            return False
        self._apply_all(arenas)
        rounds.watch.left_out = False
        weight = rounds.average(due.group, arenas, self._counting.weight(0), label, ready=due.ready)
        due.join(weight, left_out=rounds.watch.left_out)
        return rounds.watch.left_out
