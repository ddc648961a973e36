"""Compressed flushes, which make workers equal with the bytes of a few rounds.

Hosts send how far they are from the parameters of the last round. Anchor, outer momentum and unsent
values do not change, so what is rounded away is not sent later. Each flush rounds the whole
distance again, which would erase the steps between frequent flushes; these use a finer codec.

A Nesterov step leaves the model ahead of the workers' mean, at a point that is good to continue
from, but has a higher loss. Local steps soon repair that. If there were none yet, a flush retracts
the extrapolation, and the next step restores it.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import partial

from localsgd.arrays import Arena
from localsgd.averagers.streaming.fragment import can_divide
from localsgd.averagers.streaming.stream import Stream
from localsgd.comm.codecs import Codec, Compression
from localsgd.comm.communicator import Array
from localsgd.comm.topology import position_in
from localsgd.core.options.flush_weight import flush_weight
from localsgd.core.rounds import Rounds
from localsgd.core.schedules import Streaming
from localsgd.core.state import State
from localsgd.outer import ANCHOR
from localsgd.store import Value

# A flush is frequent if it comes within so many periods of the last one.
_FREQUENT_PERIODS = 4


@dataclass(frozen=True)
class FlushOptions:
    """How the flushes of a phase are compressed.

    Attributes:
        codec, frequent_codec: for a flush, and for one soon after another.
        switch_codec: for the end of the phase; training repairs what it rounds away.
        momentum_in: the Nesterov momentum of the round with a number; None if there is none.
        is_direct: whether rounds are direct, so that every host has the whole anchor and momentum.
        mixing: the share of the extrapolation that workers have left out.
    """

    codec: Codec
    frequent_codec: Codec
    switch_codec: Codec
    momentum_in: Callable[[int], float] | None
    is_direct: bool
    mixing: float = 0.0


class CompressedFlushes:
    """The compressed flushes of one averager. All rounds must have arrived before each.

    Attributes:
        last_step: the step after which the last one was; -1 before the first.
        was_frequent: whether it came soon after another.
        retracted: the fragments whose extrapolation the next step must restore.
    """

    def __init__(self, rounds: Rounds, state: State) -> None:
        self._counting, self._rounds = rounds.counting, rounds
        self.last_step, self.was_frequent, self.retracted = -1, False, list[int]()
        state.declare("flushed after", Value(self, "last_step", missing=-1))
        state.declare("frequent flush", Value(self, "was_frequent", missing=False))
        state.declare("retracted", Value(self, "retracted", missing=[]))

    def flush(
        self,
        streams: Sequence[Stream],
        arenas: Sequence[Arena],
        options: FlushOptions,
        streaming: Streaming,
        *,
        are_equal: bool,
    ) -> None:
        """Sets the workers to about their weighted mean, without extrapolation. Collective."""
        step, fresh = self._counting.step, list[int]()
        if options.momentum_in and step != self.last_step and not streams[0].may_fail:
            starts = range(step - streaming.delay, step + 1)
            fresh = sorted({index for start in starts for index in streaming.leaving(start)})
        if are_equal and not fresh:
            return
        is_recent = 0 <= step - self.last_step < _FREQUENT_PERIODS * streaming.period
        self.was_frequent, self.last_step = self.last_step >= 0 and is_recent, step
        self.retracted, codec = [*self.retracted, *fresh], self._codec(options)
        for index in fresh if are_equal else range(len(streams)):
            self._average(streams[index], index, arenas, options, codec, step, int(index in fresh))

    def restore(
        self, streams: Sequence[Stream], arenas: Sequence[Arena], options: FlushOptions, step: int
    ) -> None:
        """Extrapolates the fragments again that the last flush has retracted. Collective."""
        for index in self.retracted:
            self._average(streams[index], index, arenas, options, self._codec(options), step, -1)
        self.retracted = []

    def end_phase(
        self, streams: Sequence[Stream], arenas: Sequence[Arena], options: FlushOptions, step: int
    ) -> None:
        """Sets the workers to about their weighted mean, from which they train on. Collective."""
        for index, stream in enumerate(streams):
            self._average(stream, index, arenas, options, options.switch_codec, step, 0)

    def _codec(self, options: FlushOptions) -> Codec:
        return options.frequent_codec if self.was_frequent else options.codec

    def _average(
        self,
        stream: Stream,
        index: int,
        arenas: Sequence[Arena],
        options: FlushOptions,
        codec: Codec,
        step: int,
        retractions: int,
    ) -> None:
        """Averages a fragment, and subtracts its extrapolation 1, 0 or -1 times. Collective."""
        comm, fragment, kept = self._counting.comm, stream.fragment, stream.group.kept
        fragment.take(arenas, divides=can_divide(arenas))
        source, name = ("outer", ANCHOR) if options.is_direct else ("compression", "agreed")
        codecs = [
            Compression(
                codec,
                {"agreed": arrays[name].copy()},
                comm.held(part.layout.count),
                is_divided=can_divide(arenas),
            )
            for part, arrays in zip(fragment.parts, kept[source].arrays, strict=True)
        ]
        updates = []
        if retractions and options.momentum_in is not None:
            factor = retractions * (1 - options.mixing) * options.momentum_in(kept["outer"].rounds)
            for part, arrays in zip(fragment.parts, kept["outer"].arrays, strict=True):
                count = part.layout.count
                stored = comm.held(count) if options.is_direct else [comm.shard(count)]
                updates.append(partial(_add_momentum, arrays["momentum_buffer"], stored, factor))
        label = self._rounds.due("flush", step, comm, (), index).label()
        weight = flush_weight(comm, self._counting.weight(index), label)
        self._rounds.average(comm, fragment.parts, weight, label, codecs=codecs, updates=updates)
        fragment.give(arenas)


def _add_momentum(
    momentum: Array, stored: Sequence[slice], factor: float, part: slice, mean: Array
) -> None:
    mean += (factor * momentum[position_in(stored, part)]).astype(mean.dtype)
