"""``Stream``: the rounds of one fragment, which run in the background.

A round in the background averages the fragment's buffers while local steps change the parameters.
If workers may be lost, it writes its results to a second copy of the arrays. They become valid only
when the fragment arrives, so the round can be canceled until then.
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
from localsgd.averagers.streaming.direct_rounds import DirectRounds
from localsgd.averagers.streaming.fragment import Fragment, can_divide
from localsgd.comm import Codec, NotFiniteError, NoWeight, RankFailure
from localsgd.comm.communicator import Communicator, Request, Traffic
from localsgd.core.options.compressed_rounds import CompressedRounds
from localsgd.core.options.merges import Merges
from localsgd.core.options.outer_steps import OuterSteps
from localsgd.core.rounds import Due, Rounds
from localsgd.outer import OuterOptimizer
from localsgd.store import Entries, Group, Value


class Stream:
    """The rounds of one fragment, its arrays, and its current round, if there is one.

    Attributes:
        fragment: the parameters; without any before training begins.
        is_running: whether a round has started and its result has not arrived.
        held: whether the last round took place; False if all weights were 0.
        samples: this worker's samples in the last round; None if none were recorded.
        traffic: the bytes that this worker sent and received for it.
    """

    def __init__(
        self,
        comm: Communicator,
        outer: OuterSteps,
        compressed: CompressedRounds | DirectRounds,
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
        self._comm, self._compressed, self._rounds = comm, compressed, rounds
        self._outer, self._merges = outer, merges
        # The outer optimizer as it was when the current round started.
        self._outer_at_start: OuterOptimizer | None = None
        self._kept = {"outer": outer.kept, "compression": compressed.kept}
        if merges is not None:
            self._kept["merges"], merges.kept.in_background = merges.kept, True
        self.fragment, self._has_fragment = Fragment((), ()), False
        # Whether the current round can still be canceled; and the result loaded before ``begin``.
        self._can_cancel, self._loaded = False, None
        self._waiting: Callable[[Communicator], None] | None = None
        self._request: Request | None = None
        self.is_running, self.held, self.traffic = False, True, Traffic()
        self.samples: int | None = None

    def begin(self, fragment: Fragment, arenas: Sequence[Arena], *, are_equal: bool) -> None:
        """Uses the current parameters, or loaded values, as anchor. Collective."""
        self.fragment, self._has_fragment = fragment, True
        needs_mean = any(kept.starts_from_mean for kept in self._kept.values())
        fragment.take(arenas, divides=can_divide(arenas) and not needs_mean)
        self._compressed.begin(fragment.parts, are_equal=are_equal)
        self._outer.kept.begin(fragment.parts)
        if self._merges is not None:
            self._merges.kept.begin(fragment.parts)

    def resume(self) -> None:
        """Takes a loaded result into the buffers, once no other stream needs them to begin."""
        if self.is_running and self._loaded is not None:
            self.fragment.content = self._checked("away", self._loaded)
        self._loaded = None

    def begin_alone(self, fragment: Fragment) -> None:
        """In a joining worker, takes the fragment whose values it then gets."""
        self.fragment, self._has_fragment = fragment, True

    def continue_with(self, fragment: Fragment, codec: Codec, outer: OuterOptimizer | None) -> None:
        """Between two rounds, keeps the arrays for an outer optimizer that has the same ones."""
        self.fragment = fragment
        self._compressed.use(codec)
        self._outer.outer = outer

    def reset(self) -> None:
        """Discards the fragment and the result of its current round, for which it waits."""
        self.finish()
        self.on_its_way = None
        self.fragment, self._has_fragment = Fragment((), ()), False

    @property
    def begun(self) -> bool:
        """Whether the fragment and its arrays exist."""
        return self._has_fragment and all(kept.begun for kept in self._kept.values())

    @property
    def may_fail(self) -> bool:
        """Whether workers may be lost."""
        return self._outer.kept.may_fail

    @property
    def group(self) -> Group:
        """The arrays that are kept for the fragment."""
        return Group(self.fragment.parts, self.fragment.places(), self._kept)

    def set_anchor(self, arenas: Sequence[Arena]) -> None:
        """Sets the anchor to the parameters, which are equal on all ranks."""
        self.fragment.take(arenas)
        for kept in self._kept.values():
            kept.open()
        self._outer.settle(self.fragment.parts, initial=True)
        self._compressed.settle(self.fragment.parts, initial=True)
        if self._merges is not None:
            self._merges.kept.set("anchor", self.fragment.parts)
        for kept in self._kept.values():
            kept.close()
            kept.turn()

    def leave(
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
            in_background: whether to return before the round ends; ``wait`` raises its errors then.
                If workers may be lost, it starts only at ``set_off``, and can be canceled until it
                arrives.
            keep_progress: whether local steps from now on are added to the result.
            saves_memory: whether a codec may then leave only the change in the buffers.
        """
        fragment = self.fragment
        parts, self._can_cancel = fragment.parts, in_background and self.may_fail
        codecs = self._compressed.codecs(parts)
        is_change = saves_memory and keep_progress and bool(codecs)
        saves_values = keep_progress and not is_change
        divides = bool(codecs) and not saves_values and can_divide(arenas)
        fragment.start_take(arenas, keep_progress=saves_values, divides=divides)
        fragment.is_change = is_change
        for codec in codecs:
            codec.is_relative, codec.is_divided = is_change, divides
        self._outer_at_start = outer if self._merges is None else None
        updates = self._outer.updates(parts, self._outer_at_start, exact=not codecs)
        # A step that needs whole parameters changes the result when it arrives.
        is_final = self._outer_at_start is None or not self._outer_at_start.by_parameter
        is_stale = self._rounds.is_stale

        def work(group: Communicator) -> None:
            fragment.finish_take()
            for part in parts if is_stale else ():
                part.flat[:1] = np.nan
            before = group.traffic
            for kept in self._kept.values():
                kept.open()
            with group.as_one():
                if self._merges is None:
                    self._rounds.average(
                        group, parts, weight, label, needed=False, codecs=codecs, updates=updates
                    )
                    self._outer.share_means(group)
                else:
                    self._rounds.watch.look(group, parts, weight, label)
                    self._merges.run(parts, replace(due, group=group), weight, label, outer)
            for kept in self._kept.values():
                kept.close()
            self.traffic = group.traffic - before
            if is_final:
                fragment.start_give(arenas)

        self.held = True
        if self._can_cancel:
            self._waiting = work
        elif in_background:
            self._request = self._comm.start(work)
        else:
            try:
                work(self._comm)
            except NoWeight:
                self.held = False
        self.is_running = True

    def set_off(self) -> None:
        """Starts a waiting round in the background."""
        if self._waiting is not None:
            self._request, self._waiting = self._comm.start(self._waiting), None

    def wait(self) -> None:
        """Waits until the round in the background has ended.

        Raises:
            MismatchError, RankFailure: from the round, in every call.
            NotFiniteError: from the round, once; then no round is running.
        """
        self.set_off()
        if self._request is not None:
            try:
                self._request.wait()
            except NoWeight:
                self.held = False
            except NotFiniteError:
                # On every rank, so that training can continue from a saved state.
                self._request, self.is_running, self._can_cancel = None, False, False
                raise
            self._request = None

    def finish(self) -> bool:
        """As ``wait``; returns False for NaN, or for a lost worker that cancels the round.

        These errors remain for the step in which the result is due, so that a program can still
        save, or go back to a checkpoint.
        """
        self.set_off()
        try:
            with suppress(NoWeight):
                if self._request is not None:
                    self._request.wait()
        except (NotFiniteError, RankFailure) as error:
            if isinstance(error, RankFailure) and not self._can_cancel:
                raise
            return False
        self.wait()
        return True

    def __deepcopy__(self, memo: dict[int, Any]) -> Stream:
        """Copies the state and the result of the current round, for which it waits."""
        self.wait()
        copied = Stream.__new__(Stream)
        memo[id(self)] = copied
        vars(copied).update({name: deepcopy(value, memo) for name, value in vars(self).items()})
        return copied

    def arrive(self, arenas: Sequence[FlatArrays], mixing: float) -> bool:
        """Copies the result of a round to the parameters; returns whether there was one."""
        if not self.is_running:
            return False
        self.wait()
        self.is_running = self._can_cancel = False
        if self.held:
            self._outer.settle(self.fragment.parts, self._outer_at_start)
            if not self._rounds.is_stale:
                self.fragment.give(arenas, mixing)
            for kept in self._kept.values():
                kept.turn()
            self._compressed.settle(self.fragment.parts)
        return self.held

    def copy_result(self) -> Fragment | None:
        """What will arrive, for which it waits; None unless this rank's buffers have all of it."""
        if not (self.is_running and self._has_fragment and self.finish() and self.held):
            return None
        is_final = self._outer_at_start is None or not self._outer_at_start.by_parameter
        is_divided = any(part.is_divided for part in self.fragment.parts)
        return deepcopy(self.fragment) if is_final and not is_divided else None

    def give_up(self) -> bool:
        """Cancels a round if possible; returns whether there was one.

        Nothing may run in the background. A result that all workers already have, from a
        checkpoint, still arrives.
        """
        given_up = self._can_cancel
        if given_up:
            self.on_its_way = None
        return given_up

    def move_to(self, fragment: Fragment, arenas: Sequence[Arena]) -> None:
        """Continues in these buffers, with the result that will arrive or else the parameters."""
        if self.is_running:
            fragment.content = self.fragment.content
        else:
            fragment.take(arenas)
        self.fragment = fragment

    def entries(self, use: str) -> dict[str, Entries]:
        """The entries of the state, for ``State``."""
        way = Value(self, "on_its_way", self._checked, resized=_resized_way)
        kept = {} if self._merges is None else {"merges": self._merges.kept}
        if use == "joining":
            return {"away": way, **self._outer.for_joining, **kept}
        if use == "running":
            points = {name: Value(each, "point") for name, each in self._kept.items()}
            # The fragment comes first, since the result is copied into it.
            names = ("fragment", "_has_fragment", "on_its_way", "held", "samples")
            return {**{name: Value(self, name) for name in names}, **points}
        if self._compressed.acts:
            kept["compression"] = self._compressed.kept
        return {"away": way, "held": Value(self, "held"), "anchor": self._outer.kept, **kept}

    @property
    def on_its_way(self) -> Any:
        """The result that will arrive on all workers; True if the round may be canceled.

        When you set it, nothing may run in the background.
        """
        if not self.is_running:
            return None
        if self._can_cancel:
            return True
        if not self._has_fragment:
            return self._loaded
        means = {"means": deepcopy(self._outer.means)} if self._outer.means else {}
        return {**self.fragment.content, **means}

    @on_its_way.setter
    def on_its_way(self, saved: Any) -> None:
        self._request = self._waiting = None
        self.is_running, self._can_cancel = saved is not None, saved is True
        if self.is_running and not self._can_cancel:
            self._outer.means = deepcopy(saved.get("means", {}))
            if self._has_fragment:
                self.fragment.content = saved
            else:
                self._loaded = saved

    @contextmanager
    def ended(self) -> Iterator[None]:
        """Waits for the current round and shows the state after it; a failed one is left out."""
        was_running = self.is_running
        self.is_running = self.finish() and self.is_running
        can_cancel, self._can_cancel = self._can_cancel, False
        turned = self._kept.values() if can_cancel and self.is_running and self.held else ()
        points = [kept.point for kept in turned]
        for kept in turned:
            kept.turn()
        try:
            yield
        finally:
            self.is_running, self._can_cancel = was_running, can_cancel
            for kept, point in zip(turned, points, strict=True):
                kept.point = point

    def _checked(self, name: str, saved: Any) -> Any:
        if isinstance(saved, Mapping) and self._has_fragment:
            shapes = [part.flat.shape for part in self.fragment.parts]
            found = [np.shape(array) for array in saved["flats"]]
            if found != shapes:
                raise ValueError(f"a saved fragment must have shapes {shapes}, got {found}")
        return saved


def _resized_way(saved: SavedStates) -> Any:
    """A result that has not arrived yet; the parameters from its start become their mean."""
    own = saved.own
    key = "flats" if own is not None and own.get("is change") else "before"
    if own is None or own[key] is None:
        return own
    return {**own, key: [saved.at(key, index).mean() for index in range(len(own[key]))]}
