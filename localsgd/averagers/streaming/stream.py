"""``Stream``: the rounds of one fragment, which run in the background.

A round has three phases:

1. ``start`` copies the fragment's parameters to its buffers. A thread then averages the buffers and
   takes the outer step, while local steps change the parameters.
2. ``wait`` returns when the buffers have the result.
3. ``apply`` writes the result to the parameters.

With fault tolerance, a round writes the anchor and the other kept arrays to a second copy. Only
``apply`` makes that copy current, so the round can be canceled until then.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from copy import deepcopy
from dataclasses import replace
from typing import Any

import numpy as np

from localsgd.arrays import Arena, FlatArrays
from localsgd.arrays.resizing import SavedStates
from localsgd.averagers.streaming.fragment import Fragment, can_divide
from localsgd.comm import Codec, NotFiniteError, NoWeight, RankFailure
from localsgd.comm.codecs import Compression
from localsgd.comm.communicator import Communicator, Request, Traffic
from localsgd.core.kept_arrays import Use
from localsgd.core.options.compressed_rounds import CompressedRounds
from localsgd.core.options.merges import Merges
from localsgd.core.options.outer_steps import OuterSteps
from localsgd.core.rounds import Due, Rounds
from localsgd.outer import OuterOptimizer
from localsgd.store import Entries, Group, Value


class Stream:
    """The rounds of one fragment, its kept arrays, and its current round, if there is one.

    Attributes:
        fragment: the buffers for its parameters; empty before training begins.
        is_running: whether a round has started and its result has not been applied.
        has_result: whether the last round had a result; False if all weights were 0.
        samples: this worker's samples in the last round; None if none were recorded.
        traffic: the bytes that this worker sent and received in the last round.
    """

    def __init__(
        self,
        comm: Communicator,
        outer: OuterSteps,
        compressed: CompressedRounds,
        merges: Merges | None,
        rounds: Rounds,
    ) -> None:
        """
        Args:
            outer: takes the outer steps after a mean, if there is an outer optimizer.
            compressed: compresses rounds, if there is a codec.
            merges: replaces both, if a method has its own merge.
            rounds: takes the mean, and applies the guard.
        """
        self._comm = comm
        self._outer = outer
        self._compressed = compressed
        self._merges = merges
        self._rounds = rounds
        self._kept = {"outer": outer.kept, "compression": compressed.kept}
        if merges is not None:
            merges.kept.in_background = True
            self._kept["merges"] = merges.kept
        self.fragment = Fragment((), ())
        self._has_fragment = False
        # A pending result that was loaded before there were buffers for it.
        self._loaded_result: Any = None

        # The current round
        self.is_running = False
        self.has_result = True
        self.samples: int | None = None
        self.traffic = Traffic()
        self._outer_at_start: OuterOptimizer | None = None
        self._can_cancel = False
        self._deferred: Callable[[Communicator], None] | None = None
        self._request: Request | None = None

    # A round

    def start(
        self,
        arenas: Sequence[Arena],
        due: Due,
        outer: OuterOptimizer | None,
        weight: float | None,
        label: str,
        *,
        in_background: bool,
        keep_progress: bool,
        saves_memory: bool = False,
    ) -> None:
        """Starts a round with the current parameters. Collective.

        Args:
            outer: the outer optimizer with its settings for this round.
            in_background: whether to return before the round ends; ``wait`` then raises its errors.
                With fault tolerance, such a round communicates only after ``start_deferred``.
            keep_progress: whether local steps from now on are added to the result.
            saves_memory: whether a codec may then leave only the change in the buffers.
        """
        fragment = self.fragment
        parts = fragment.parts
        self._can_cancel = in_background and self.may_fail
        self._outer_at_start = outer if self._merges is None else None

        codecs = self._start_take(arenas, keep_progress=keep_progress, saves_memory=saves_memory)
        updates = self._outer.updates(parts, self._outer_at_start, exact=not codecs)
        is_stale = self._rounds.is_stale

        def average(group: Communicator) -> None:
            if self._merges is None:
                self._rounds.average(
                    group, parts, weight, label, needed=False, codecs=codecs, updates=updates
                )
                self._outer.share_means(group)
            else:
                self._rounds.watch.look(group, parts, weight, label)
                self._merges.run(parts, replace(due, group=group), weight, label, outer)

        def run(group: Communicator) -> None:
            fragment.finish_take()
            if is_stale:
                # The NaN tells all workers that this one's weights were replaced.
                for part in parts:
                    part.flat[:1] = np.nan
            traffic_before = group.traffic
            with self._writing_kept(), group.as_one():
                average(group)
            self.traffic = group.traffic - traffic_before
            if not self._steps_in_apply:
                fragment.start_give(arenas)

        self.has_result = True
        if self._can_cancel:
            self._deferred = run
        elif in_background:
            self._request = self._comm.start(run)
        else:
            try:
                run(self._comm)
            except NoWeight:
                self.has_result = False
        self.is_running = True

    def _start_take(
        self, arenas: Sequence[Arena], *, keep_progress: bool, saves_memory: bool
    ) -> list[Compression]:
        """Starts copying the parameters to the buffers; returns their compression, if any.

        To keep the steps during a round, ``apply`` adds the round's change to the parameters. A
        codec can leave that change in the buffers. Otherwise they get the result, and the fragment
        needs a second copy of the parameters to subtract from it.
        """
        fragment = self.fragment
        # Verifying reads the result on the host, also after it was applied.
        is_verified = self._rounds.watch.guard.verify is not None
        on_device = self._rounds.on_device and not (is_verified or self._steps_in_apply)
        codecs = self._compressed.codecs(fragment.parts, on_device=on_device)
        stays_on_device = any(codec.may_leave_host for codec in codecs)

        leaves_change = keep_progress and bool(codecs) and (saves_memory or stays_on_device)
        needs_second_copy = keep_progress and not leaves_change
        # Ranks of a host that have equal parameters can each copy only their part.
        is_divided = bool(codecs) and not needs_second_copy and can_divide(arenas)
        fragment.start_take(
            arenas, keep_progress=needs_second_copy, divides=is_divided, may_stay=stays_on_device
        )
        fragment.is_change = leaves_change
        return [
            replace(codec, is_relative=leaves_change, is_divided=is_divided) for codec in codecs
        ]

    def start_deferred(self) -> None:
        """With fault tolerance, lets the round communicate once its step is complete everywhere."""
        if self._deferred is not None:
            self._request = self._comm.start(self._deferred)
            self._deferred = None

    def wait(self) -> None:
        """Waits until the round in the background has ended.

        Raises:
            MismatchError, RankFailure: from the round, in every call.
            NotFiniteError: from the round, once; then no round is running.
        """
        self.start_deferred()
        if self._request is None:
            return
        try:
            self._request.wait()
        except NoWeight:
            self.has_result = False
        except NotFiniteError:
            # All ranks drop the round, so that training can continue from a saved state.
            self.pending_result = None
            raise
        self._request = None

    def try_wait(self) -> bool:
        """As ``wait``, but returns False for NaN, or for a lost worker that cancels the round.

        ``apply`` still raises these errors. Until then a program can save, or load a checkpoint.
        """
        self.start_deferred()
        if self._request is not None:
            try:
                with suppress(NoWeight):
                    self._request.wait()
            except NotFiniteError:
                return False
            except RankFailure:
                if self._can_cancel:
                    return False
                raise
        self.wait()
        return True

    def apply(self, arenas: Sequence[FlatArrays], mixing: float) -> bool:
        """Waits for the round and writes its result to the parameters; False if there is none."""
        if not self.is_running:
            return False
        self.wait()
        self.is_running = False
        self._can_cancel = False
        if not self.has_result:
            return False
        self._outer.settle(self.fragment.parts, self._outer_at_start)
        if not self._rounds.is_stale:
            self.fragment.give(arenas, mixing)
        for kept in self._kept.values():
            kept.turn()
        self._compressed.settle(self.fragment.parts)
        return True

    def cancel(self) -> bool:
        """Cancels the round if possible, and returns whether it did.

        Nothing may run in the background. A result that was loaded from a checkpoint is still
        applied, since all workers have it.
        """
        if not self._can_cancel:
            return False
        self.pending_result = None
        return True

    def copy_result(self) -> Fragment | None:
        """Waits for the round and copies its result; None unless the buffers have all of it."""
        if not (self.is_running and self._has_fragment and self.try_wait() and self.has_result):
            return None
        if self._steps_in_apply or any(part.is_divided for part in self.fragment.parts):
            return None
        return deepcopy(self.fragment)

    @property
    def _steps_in_apply(self) -> bool:
        """Whether the outer step needs whole parameters, so that only ``apply`` can take it."""
        return self._outer_at_start is not None and self._outer_at_start.by_parameter

    @contextmanager
    def _writing_kept(self) -> Iterator[None]:
        """A block that writes the kept arrays. After an error they stay open, and so invalid."""
        for kept in self._kept.values():
            kept.open()
        yield
        for kept in self._kept.values():
            kept.close()

    # The fragment and its kept arrays

    def begin(self, fragment: Fragment, arenas: Sequence[Arena], *, are_equal: bool) -> None:
        """Uses the current parameters, or loaded values, as anchor. Collective."""
        self.set_fragment(fragment)
        needs_mean = any(kept.starts_from_mean for kept in self._kept.values())
        fragment.take(arenas, divides=can_divide(arenas) and not needs_mean)
        self._compressed.begin(fragment.parts, are_equal=are_equal)
        self._outer.kept.begin(fragment.parts)
        if self._merges is not None:
            self._merges.kept.begin(fragment.parts)

    def restore_loaded_result(self) -> None:
        """Copies a loaded result to the buffers, which streams may share until all have begun."""
        if self.is_running and self._loaded_result is not None:
            self.fragment.content = self._checked_result("away", self._loaded_result)
        self._loaded_result = None

    def set_fragment(self, fragment: Fragment) -> None:
        """Uses these buffers, without reading the parameters or creating the kept arrays."""
        self.fragment = fragment
        self._has_fragment = True

    def continue_with(self, fragment: Fragment, codec: Codec, outer: OuterOptimizer | None) -> None:
        """Between two rounds, replaces codec and outer optimizer, and keeps their arrays."""
        self.fragment = fragment
        self._compressed.use(codec)
        self._outer.outer = outer

    def move_to(self, fragment: Fragment, arenas: Sequence[Arena]) -> None:
        """Continues in these buffers, which get the pending result or else the parameters."""
        if self.is_running:
            fragment.content = self.fragment.content
        else:
            fragment.take(arenas)
        self.fragment = fragment

    def set_anchor(self, arenas: Sequence[Arena]) -> None:
        """Sets the anchor to the parameters, which are equal on all ranks."""
        self.fragment.take(arenas)
        parts = self.fragment.parts
        with self._writing_kept():
            self._outer.settle(parts, initial=True)
            self._compressed.settle(parts, initial=True)
            if self._merges is not None:
                self._merges.kept.set("anchor", parts)
        for kept in self._kept.values():
            kept.turn()

    def reset(self) -> None:
        """Waits for the current round, and discards its result and the fragment."""
        self.try_wait()
        self.pending_result = None
        self.fragment = Fragment((), ())
        self._has_fragment = False

    @property
    def begun(self) -> bool:
        """Whether the fragment and its kept arrays exist."""
        return self._has_fragment and all(kept.begun for kept in self._kept.values())

    @property
    def may_fail(self) -> bool:
        """Whether the job is fault-tolerant."""
        return self._outer.kept.may_fail

    @property
    def group(self) -> Group:
        """The arrays that are kept for the fragment."""
        return Group(self.fragment.parts, self.fragment.places(), self._kept)

    # The state

    def entries(self, use: Use) -> dict[str, Entries]:
        """The entries of the state, for ``State``."""
        if use == "running":
            # The fragment comes first, since the result is copied into it.
            names = ("fragment", "_has_fragment", "pending_result", "has_result", "samples")
            points = {name: Value(kept, "point") for name, kept in self._kept.items()}
            return {**{name: Value(self, name) for name in names}, **points}
        entries: dict[str, Entries] = {
            "away": Value(self, "pending_result", self._checked_result, resized=_resized_result)
        }
        if use == "joining":
            entries |= self._outer.for_joining
        else:
            entries["held"] = Value(self, "has_result")
            entries["anchor"] = self._outer.kept
        if self._merges is not None:
            entries["merges"] = self._merges.kept
        if use == "saved" and self._compressed.acts:
            entries["compression"] = self._compressed.kept
        return entries

    @property
    def pending_result(self) -> Any:
        """The result that all workers will apply; None if there is none, True if it is cancelable.

        When you set it, nothing may run in the background.
        """
        if not self.is_running:
            return None
        if self._can_cancel:
            return True
        if not self._has_fragment:
            return self._loaded_result
        result = self.fragment.content
        if self._outer.means:
            result["means"] = deepcopy(self._outer.means)
        return result

    @pending_result.setter
    def pending_result(self, saved: Any) -> None:
        self._request = None
        self._deferred = None
        self.is_running = saved is not None
        self._can_cancel = saved is True
        if not self.is_running or self._can_cancel:
            return
        self._outer.means = deepcopy(saved.get("means", {}))
        if self._has_fragment:
            self.fragment.content = saved
        else:
            self._loaded_result = saved

    @contextmanager
    def at_rest(self) -> Iterator[None]:
        """Waits for the round, and shows the state after it in a block; skips a failed round."""
        was_running = self.is_running
        if not self.try_wait():
            self.is_running = False
        could_cancel = self._can_cancel
        self._can_cancel = False
        points = []
        if could_cancel and self.is_running and self.has_result:
            for kept in self._kept.values():
                points.append((kept, kept.point))
                kept.turn()
        try:
            yield
        finally:
            self.is_running = was_running
            self._can_cancel = could_cancel
            for kept, point in points:
                kept.point = point

    def __deepcopy__(self, memo: dict[int, Any]) -> Stream:
        """Waits for the current round, and copies the state with its result."""
        self.wait()
        copied = Stream.__new__(Stream)
        memo[id(self)] = copied
        vars(copied).update({name: deepcopy(value, memo) for name, value in vars(self).items()})
        return copied

    def _checked_result(self, name: str, saved: Any) -> Any:
        if isinstance(saved, Mapping) and self._has_fragment:
            shapes = [part.flat.shape for part in self.fragment.parts]
            saved_shapes = [np.shape(array) for array in saved["flats"]]
            if saved_shapes != shapes:
                raise ValueError(f"a saved fragment must have shapes {shapes}, got {saved_shapes}")
        return saved


def _resized_result(saved: SavedStates) -> Any:
    """The pending result for another number of workers: what differs between them is averaged."""
    result = saved.own
    if result is None:
        return None
    key = "flats" if result.get("is change") else "before"
    if result[key] is None:
        return result
    means = [saved.at(key, index).mean() for index in range(len(result[key]))]
    return {**result, key: means}
