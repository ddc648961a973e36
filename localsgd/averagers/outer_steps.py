"""Outer steps: applies an outer optimizer to the mean after a round.

Only rounds of all workers have outer steps. Rounds of smaller groups, and those at the start in
which workers train synchronously, use the mean. The anchor starts as the initial parameters; when
the synchronous phase ends, it becomes the mean after its last step.

Every rank owns a shard of each arena, and takes the outer step for this shard between reducing the
mean and distributing it. So it keeps only its shard of the anchor: on a host with n ranks, each
array needs 1/n of the model per rank, and a round sends no more than a plain average.

An optimizer that needs whole parameters cannot work in shards. Then every rank keeps the whole
anchor, and takes the whole step when it has the mean.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from itertools import groupby
from typing import TypeAlias

import numpy as np

from localsgd.comm.contract import Array, Communicator, ScalarRule, Update
from localsgd.comm.dtypes import work_dtype
from localsgd.outer import Block, OuterOptimizer
from localsgd.store import SHARD, Entries, Flat, Form, Keep, Kept

_ANCHOR = "anchor"
_BLOCK = 32_768
_FORM = Form(
    lambda rounds, arrays: {"rounds": rounds, "arrays": list(arrays)},
    lambda saved: (saved["rounds"], saved["arrays"]),
)


# The number of an outer step, from 1: for consecutive parts of a buffer, or one for all of it.
Numbers: TypeAlias = "int | Sequence[tuple[slice, int]]"


class Counts:
    """Numbers the outer steps of each parameter from 1, as Adam's bias correction needs it.

    Attributes:
        missed: for parameters that were added later, how many steps their buffer is ahead.
    """

    def __init__(self) -> None:
        self.missed: dict[str, int] = {}

    def of(self, buffer: Flat, number: int) -> Numbers:
        """The parameters' numbers for the outer step of a buffer with this number."""
        if not self.missed:
            return number
        found = []
        for missed, names in groupby(buffer.names, lambda name: self.missed.get(name, 0)):
            places = [buffer.slice_of(name) for name in names]
            found.append((slice(places[0].start, places[-1].stop), number - missed))
        return found


class OuterSteps:
    """The outer steps in some buffers; without an outer optimizer it does nothing.

    Attributes:
        outer: the outer optimizer.
        kept: the anchor and the state of ``outer``, usually this rank's shards of them.
        means: for a step that needs whole parameters, the means of the current round before they
            were rounded to half precision, by the buffer's number as a string.
    """

    def __init__(self, outer: OuterOptimizer | None, comm: Communicator, counts: Counts) -> None:
        self.outer, self._comm, self._counts = outer, comm, counts
        # Numbers may be set to 0 during training, and back, so the state stays complete.
        self._keys = () if outer is None else outer.kept
        self.kept = Kept(comm, self._keeps, _FORM)
        self.means: dict[str, Array] = {}

    def _keeps(self) -> dict[str, Keep]:
        if self.outer is None:
            return {}
        place = None if self.outer.by_parameter else SHARD
        state = dict.fromkeys([*self._keys, *self.outer.kept], Keep(place=place))
        return {_ANCHOR: Keep("values", place, wide=False), **state}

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
        number = self.kept.rounds + 1
        return [
            _Step(
                outer,
                self._comm.shard(buffer.layout.count),
                arrays,
                self._counts.of(buffer, number),
            )
            for buffer, arrays in zip(buffers, self.kept.next_arrays, strict=True)
        ]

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
            self.kept.set(_ANCHOR, buffers)
            return
        self.kept.rounds += 1
        if outer.by_parameter:
            for index, (buffer, arrays) in enumerate(zip(buffers, self.kept.arrays, strict=True)):
                places = map(buffer.slice_of, buffer.names)
                numbers = self._counts.of(buffer, self.kept.rounds)
                mean = self.means.pop(str(index), buffer.flat)
                step_to_mean(outer, arrays, mean, numbers, places)
                buffer.flat[...] = mean

    def anchor(self, index: int, part: slice, count: int) -> Array:
        """The anchor for some elements of buffer number ``index``, all in this rank's shard."""
        start = self._comm.shard(count).start
        return self.kept.arrays[index][_ANCHOR][part.start - start : part.stop - start]


def step_whole(
    outer: OuterOptimizer,
    arrays: Mapping[str, Array],
    moved: Array,
    number: Numbers,
    parameters: Iterable[slice],
) -> None:
    """Takes an outer step with a whole anchor, in place, if all ranks have the same.

    Args:
        arrays: the anchor under "anchor", and the state of ``outer``, all of shape ``(n,)``.
        moved: the delta.
        parameters: the place of each parameter in these arrays.
    """
    anchor = arrays[_ANCHOR]
    step = _Step(outer, slice(0, moved.size), arrays, number)
    for part in parameters if outer.by_parameter else blocks(moved.size):
        step(part, anchor[part] - moved[part])


def blocks(count: int) -> Iterator[slice]:
    """Divides an array, so that computing with it needs little memory."""
    for start in range(0, count, _BLOCK):
        yield slice(start, min(start + _BLOCK, count))


def step_to_mean(
    outer: OuterOptimizer,
    arrays: Mapping[str, Array],
    mean: Array,
    number: Numbers,
    parameters: Iterable[slice],
) -> None:
    """Like ``step_whole`` for a mean, which is set to the new anchor as well."""
    whole = slice(0, mean.size)
    step = _Step(outer, whole, arrays, number)
    for part in parameters if outer.by_parameter else [whole]:
        step(part, mean[part])


def in_turn(first: Update | None, then: Update | None) -> Update | None:
    """Applies two rules for the mean, one after the other."""
    if first is None or then is None:
        return first or then

    def update(part: slice, mean: Array) -> None:
        first(part, mean)
        then(part, mean)

    return update


class _Step:
    """One outer step of a shard."""

    def __init__(
        self, outer: OuterOptimizer, shard: slice, arrays: Mapping[str, Array], number: Numbers
    ) -> None:
        if missing := [key for key in outer.kept if key not in arrays]:
            raise ValueError(
                f"an outer optimizer must have its state from the start, got {outer!r}, which now "
                f"needs {', '.join(missing)}: create it with a number above 0, which you can set "
                "to 0 and back"
            )
        self._outer, self._shard, self._arrays = outer, shard, arrays
        self._numbers = [(shard, number)] if isinstance(number, int) else number
        self._room = np.empty((2, 0))

    @property
    def rule(self) -> ScalarRule | None:
        """The step for single numbers, if the optimizer has one."""
        scalar, arrays = self._outer.scalar_step(), self._arrays
        kept = [arrays[key] for key in (_ANCHOR, *self._outer.kept)]
        # Convert half precisions to float32 in between.
        same = all(array.dtype == kept[0].dtype for array in kept)
        return ScalarRule(scalar[0], kept, scalar[1]) if scalar is not None and same else None

    def __call__(self, part: slice, mean: Array) -> None:
        for place, number in self._numbers:
            start, stop = max(place.start, part.start), min(place.stop, part.stop)
            if start >= stop:
                continue
            values, begin = mean[start - part.start : stop - part.start], start - self._shard.start
            for block in (
                [slice(0, values.size)] if self._outer.by_parameter else blocks(values.size)
            ):
                self._step(slice(begin + block.start, begin + block.stop), values[block], number)

    def _step(self, here: slice, values: Array, number: int) -> None:
        wide, anchor = work_dtype(values.dtype), self._arrays[_ANCHOR][here]
        mean, old = values.astype(wide, copy=False), anchor.astype(wide, copy=False)
        if self._room.shape[1] < values.size:
            self._room = np.empty((2, values.size), wide)
        delta, scratch = self._room[:, : values.size]
        np.subtract(old, mean, out=delta)
        state = {key: self._arrays[key][here] for key in self._outer.kept}
        self._outer.update(Block(mean, old, delta, scratch, state, number))
        if mean is not values:
            values[...] = mean
        anchor[...] = values
