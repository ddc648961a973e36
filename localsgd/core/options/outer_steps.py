"""Outer steps: applies an outer optimizer to the mean after a round.

Only rounds of all workers have outer steps. Rounds of smaller groups, and those at the start in
which workers train synchronously, use the mean. The anchor starts as the initial parameters; when
the synchronous phase ends, it becomes the mean after its last step.

Every rank owns a shard of each arena, and takes the outer step for this shard between reducing the
mean and distributing it. So it keeps only its shard of the anchor: on a host with n ranks, each
array needs 1/n of the model per rank, and a round sends no more than a plain average.

An optimizer that needs whole parameters cannot work in shards. Then every rank keeps the whole
anchor, and takes the whole step when it has the mean. In direct rounds every host has the whole
anchor, divided among its ranks.
"""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np

from localsgd.comm.communicator import Array, Communicator, Update
from localsgd.comm.dtypes import work_dtype
from localsgd.core.kept_arrays import Counts
from localsgd.outer import ANCHOR, Anchor, OuterOptimizer
from localsgd.store import SAME_ON_HOSTS, SHARD, Entries, Flat, Form, Keep, Kept

_FORM = Form(
    lambda rounds, arrays: {"rounds": rounds, "arrays": list(arrays)},
    lambda saved: (saved["rounds"], saved["arrays"]),
)


class OuterSteps:
    """The outer steps in some buffers; without an outer optimizer it does nothing.

    Attributes:
        outer: the outer optimizer.
        kept: the anchor and the state of ``outer``, usually this rank's shards of them.
        means: for a step that needs whole parameters, the means of the current round before they
            were rounded to half precision, by the buffer's number as a string.
    """

    def __init__(
        self,
        outer: OuterOptimizer | None,
        comm: Communicator,
        counts: Counts,
        *,
        on_every_host: bool = False,
    ) -> None:
        """``on_every_host`` says that each host takes the whole step, as in direct rounds."""
        self.outer, self._comm, self._counts = outer, comm, counts
        self._on_every_host = on_every_host
        # Numbers may be set to 0 during training, and back, so the state stays complete.
        self._keys = () if outer is None else outer.kept
        self.kept = Kept(comm, self._keeps, _FORM)
        self.means: dict[str, Array] = {}

    def _keeps(self) -> dict[str, Keep]:
        if self.outer is None:
            return {}
        divided = SAME_ON_HOSTS if self._on_every_host else SHARD
        place = None if self.outer.by_parameter else divided
        state = dict.fromkeys([*self._keys, *self.outer.kept], Keep(place=place))
        return {ANCHOR: Keep("values", place, wide=False), **state}

    @property
    def for_joining(self) -> dict[str, Entries]:
        """What a joining worker takes over from another: whole arrays, but not shards."""
        is_whole = self.outer is not None and self.outer.by_parameter
        return {"outer": self.kept} if is_whole else {}

    def updates(
        self, buffers: Sequence[Flat], outer: OuterOptimizer | None, *, exact: bool
    ) -> list[Update | None]:
        """The update of every buffer's mean, with an optimizer as it was when the round began.

        Args:
            exact: whether the round has no codec, so that the rounding of the mean matters.
        """
        self.means = {}
        if outer is None or outer.by_parameter:
            for index, buffer in enumerate(buffers if outer is not None and exact else ()):
                if (wide := work_dtype(buffer.dtype)) != buffer.dtype:
                    self.means[str(index)] = np.zeros(buffer.layout.count, wide)
            means = [self.means.get(str(index)) for index in range(len(buffers))]
            return [None if mean is None else mean.__setitem__ for mean in means]
        found: list[Update | None] = []
        for buffer, arrays in zip(buffers, self.kept.lendable_arrays(), strict=True):
            count = buffer.layout.count
            parts = self._comm.held(count) if self._on_every_host else [self._comm.shard(count)]
            numbers = self._counts.of(buffer, self.kept.rounds + 1)
            found.append(Anchor(arrays, buffer.dtype, outer, numbers, parts=parts))
        return found

    def share_means(self, group: Communicator) -> None:
        """Completes ``means``, of which each rank has its shard after the average. Collective."""
        for mean in self.means.values():
            group.allgather(mean)

    def settle(
        self,
        buffers: Sequence[Flat],
        outer: OuterOptimizer | None = None,
        *,
        initial: bool = False,
    ) -> None:
        """Completes a round: takes the step that needs whole parameters, if there is one.

        Args:
            buffers: the workers' mean; changed in place.
            outer: the optimizer as it was when the round began; None: as it is now.
            initial: whether there is no step, so that the mean becomes the anchor.
        """
        outer = outer or self.outer
        if outer is None:
            return
        if initial:
            self.kept.set(ANCHOR, buffers)
            return
        self.kept.rounds += 1
        if outer.by_parameter:
            for index, (buffer, arrays) in enumerate(zip(buffers, self.kept.arrays, strict=True)):
                places = map(buffer.slice_of, buffer.names)
                numbers = self._counts.of(buffer, self.kept.rounds)
                mean = self.means.pop(str(index), buffer.flat)
                Anchor(arrays, buffer.dtype, outer, numbers).step_to(mean, places)
                buffer.flat[...] = mean

    def anchor(self, index: int, part: slice, count: int) -> Array:
        """The anchor for some elements of buffer number ``index``, all in this rank's shard."""
        start = self._comm.shard(count).start
        return self.kept.arrays[index][ANCHOR][part.start - start : part.stop - start]
