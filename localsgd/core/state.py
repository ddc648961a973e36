"""``State``: saves and loads an averager, undoes its rounds, and hands it to another worker."""

from __future__ import annotations

import warnings
from collections.abc import Mapping
from contextlib import ExitStack
from typing import Any

from localsgd.arrays.resizing import SavedStates
from localsgd.checks import caller_level, is_called_by, words_of
from localsgd.comm import NON_MEMBER, Topology
from localsgd.comm.changes import Change
from localsgd.core.counting import Counting
from localsgd.core.deciding import DecidingSchedule
from localsgd.core.kept_arrays import KeptArrays, Use
from localsgd.core.parameters import TrainedParameters
from localsgd.core.replaced_schedule import ReplacedSchedule
from localsgd.core.schedules import parsed_every
from localsgd.store import (
    Entries,
    Kept,
    Value,
    current_state,
    each_entry,
    frozen_in,
    resized_state,
    state_of,
)
from localsgd.store.hyperparameters import Hyperparameters

# The entry of a state that names the rank that has saved it, since each rank saves only its part.
SAVED_BY = "saved by"
# Marks a state that was resized without the parts of some ranks, so that its arrays start again.
PARTIAL = "partial"
# The module that loads an optimizer's state, in which that of the averager is an entry.
_LOADS_OPTIMIZERS = "localsgd.core.protocols"
# To compare the shards of two layouts, cut a buffer of this length.
_LENGTH = 1 << 30


class State:
    """The entries of the other parts, and those that a method declares.

    Attributes:
        for_joining: additional entries for a worker that joins.
        shares_optimizer: whether each rank also has only a part of the optimizer's state.
        replaced: knows whether the program has replaced the schedule.
        was_loaded: whether ``load`` has ever succeeded.
        takes_other_ranks: whether a rank may load the state that another one has saved.
    """

    was_loaded = False
    takes_other_ranks = False

    def __init__(self, counting: Counting, arrays: KeptArrays, trained: TrainedParameters) -> None:
        self._counting, self._arrays, self._trained = counting, arrays, trained
        self._declared: dict[str, Entries] = {}
        self._numbers = (
            {} if arrays.optimizer is None else {"outer": Hyperparameters(arrays.optimizer)}
        )
        self.for_joining: dict[str, Entries] = {}
        self.shares_optimizer = False
        self.replaced = ReplacedSchedule(counting.schedule)

    def declare(self, key: str, entry: Entries) -> None:
        """Adds an entry; raises ValueError if there is another with this key."""
        taken = {"schedule", "decided", "outer", "compression", SAVED_BY, *self._entries("saved")}
        if key in taken:
            raise ValueError(f"key must be none of {', '.join(sorted(taken))}, got {key!r}")
        self._declared[key] = entry

    def declare_numbers(self, owner: object, *names: str) -> None:
        """Saves attributes of the averager that are numbers and that a program may change."""
        self._numbers["averager"] = Hyperparameters(owner, names)

    def description(self, rule: object) -> list[str]:
        """Descriptions that must be equal on a worker that joins."""
        with ExitStack() as stack:
            # A joining worker takes over numbers that were changed during training.
            for numbers in self._numbers.values():
                stack.enter_context(numbers.as_given())
            # It also takes over a new period.
            counting = self._counting
            if self.replaced.is_replaced and parsed_every(words_of(counting.schedule)):
                stack.callback(setattr, counting, "schedule", counting.schedule)
                counting.schedule = self.replaced.original
            return [
                f"averager {rule!r}",
                f"outer optimizer {self._arrays.optimizer!r}",
                f"codec {self._arrays.codec_description}",
            ]

    def saved(self) -> dict[str, Any]:
        """As ``ModelAverager.state_dict``."""
        with self._arrays.at_rest():
            state = {**self._state("saved"), **self._saved_by()}
        if self._trained.paths and self._arrays.are_needed:
            state["paths"] = list(self._trained.paths)
        return state

    def load(self, state_dict: Mapping[str, Any]) -> None:
        """As ``ModelAverager.load_state_dict``."""
        trained = self._trained
        self._arrays.finish_rounds()
        before = None
        try:
            frozen = frozen_in(state_dict) if self._arrays.leaves_out_frozen else []
            is_reordered = isinstance(state_dict, Mapping) and trained.has_other_order(state_dict)
            if (frozen != trained.frozen or is_reordered) and trained.known is not None:
                # The saved arrays belong to other parameters, with which training begins again.
                before = self.snapshot()
                trained.reset()
            self._load(state_dict, "saved")
        except BaseException:
            if before is not None:
                self.put_back(before)
            raise
        trained.frozen = frozen
        trained.paths = list(state_dict.get("paths", trained.paths))
        if PARTIAL in state_dict:
            trained.reset()
        self.was_loaded = True

    def resized(self, saved: SavedStates) -> dict[str, Any]:
        """As ``ModelAverager.resized_state``."""
        entries = self._entries("saved")
        current = saved.converted(lambda state: current_state(state, entries))
        own = {key: value for key, value in current.own.items() if key != SAVED_BY}
        if saved.is_partial and SAVED_BY in current.own:
            own[PARTIAL] = True
        return {**own, **resized_state(entries, current), **self._saved_by()}

    def snapshot(self) -> dict[str, Any]:
        """Everything that a round or a change of parameters may change. Not collective."""
        return self._state("running")

    def put_back(self, snapshot: Mapping[str, Any]) -> None:
        """Restores everything from a ``snapshot``, before ``regroup``. Not collective."""
        self._load(snapshot, "running")

    def regroup(self, change: Change) -> None:
        """Divides the arrays among the current workers. Collective.

        Warns:
            UserWarning: if a state was loaded and training has not begun with it, so that the
                parts of lost workers cannot be read.
        """
        arrays = self._arrays
        if arrays.are_loaded and arrays.are_divided:
            self._trained.reset()
            warnings.warn(
                "a worker was lost with its part of a state that was just loaded, so outer steps "
                "start again from the model: load before you create the Survival, or with "
                "survival.hold(saves.load)",
                stacklevel=caller_level(),
            )
        arrays.regroup(self._trained.known, change)

    def for_new(self) -> dict[str, Any]:
        """The state for a new rank of the group, before ``regroup`` gives it its part."""
        return self._state("joining")

    def take_over(self, state: Mapping[str, Any]) -> None:
        """Loads another rank's ``for_new``, except what concerns only that one. Not collective."""
        self._trained.begin_alone(state.get("frozen", []))
        if not self._arrays.begun and self._trained.known is not None:
            self._arrays.begin_alone(self._trained.known)
        self._load(state, "joining")
        for kept in self._arrays:
            kept.clear_own()

    def _entries(self, use: Use) -> dict[str, Entries]:
        found: dict[str, Entries] = {
            **self._declared,
            **self._counting.entries(),
            "hyperparameters": {
                owner: Value(numbers, "pairs", missing={})
                for owner, numbers in self._numbers.items()
            },
            **self._trained.entries(use),
            **self._arrays.entries(use),
            **(self.for_joining if use == "joining" else {}),
        }
        if use == "running":
            points = {key: entry for key, entry in found.items() if isinstance(entry, Kept)}
            found.update({key: Value(kept, "point") for key, kept in points.items()})
        return found

    def _state(self, use: Use) -> dict[str, Any]:
        decided = {}
        if isinstance(self._counting.schedule, DecidingSchedule):
            decided["decided"] = self._counting.schedule.state_dict()
        return {
            "schedule": words_of(self._counting.schedule),
            **self.replaced.entries(),
            **state_of(self._entries(use)),
            **decided,
        }

    def _load(self, state_dict: Mapping[str, Any], use: Use) -> None:
        entries = self._entries(use)
        state = state_dict if use == "running" else current_state(state_dict, entries)
        state = self._counting.ledger.with_own_levels(state)
        found = [*each_entry(entries, state, "an averager's state dict")]
        for name, entry, value in found:
            entry.check_state_dict(name, value)
        self._check_saved_by(state)
        counting = self._counting
        saved = state.get("schedule")
        applies = self.replaced.applies(state, counting.schedule)
        schedule = (self.replaced.schedule_of(saved) if applies else None) or counting.schedule
        is_same = saved == words_of(schedule)
        if isinstance(schedule, DecidingSchedule) and is_same:
            schedule.checked_state(state.get("decided", {}))
        if not (is_same or applies):
            warnings.warn(
                f"Loaded state was saved with schedule {saved}, this averager continues with "
                f"{words_of(schedule)}.",
                stacklevel=caller_level(),
            )
        for _, entry, value in found:
            entry.load_state_dict(value)
        counting.schedule = schedule
        if is_same or applies:
            self.replaced.load(state, missing=None if is_same else saved)
        if isinstance(schedule, DecidingSchedule):
            if is_same:
                schedule.load_state_dict(state["decided"])
            else:
                schedule.restart()

    def _saved_by(self) -> dict[str, Any]:
        if self._counting.comm is NON_MEMBER or not (
            self.shares_optimizer or self._arrays.are_divided
        ):
            return {}
        topology = self._counting.comm.topology
        by = {"rank": self._counting.comm.rank, "size": topology.size, "hosts": str(topology)}
        return {SAVED_BY: by}

    def of_another_rank(self, state_dict: Mapping[str, Any]) -> bool:
        """Whether a state has other parts of the arrays than this rank needs.

        Another layout of hosts is fine if this rank has the same shards in it. States of earlier
        versions do not name the rank.
        """
        comm, saved = self._counting.comm, state_dict.get(SAVED_BY)
        if saved is None or comm is NON_MEMBER:
            return False
        if "rank" not in saved:
            # torch.distributed.checkpoint has taken each array from any rank.
            return not saved["size"] == comm.size == 1
        rank, before = saved["rank"], Topology.parse(saved["hosts"], saved["size"])
        same_rank = (rank, before.size) == (comm.rank, comm.size)
        return not same_rank or before.shard(_LENGTH, rank) != comm.shard(_LENGTH)

    def _check_saved_by(self, state_dict: Mapping[str, Any]) -> None:
        """Raises ValueError for the state of another rank, which would give a wrong anchor."""
        if self.of_another_rank(state_dict):
            comm, saved = self._counting.comm, state_dict[SAVED_BY]
            rank, before = saved.get("rank", 0), Topology.parse(saved["hosts"], saved["size"])
            remedy = f"set averager.step = {state_dict['step']} on all ranks instead of loading it"
            if is_called_by(_LOADS_OPTIMIZERS):
                remedy = "load it without its 'averager'"
            without = (
                f". If there is only this file, {remedy}: outer steps then start again from the "
                "model"
            )
            raise ValueError(
                "every rank must load the state that it has saved itself, since each has a part of "
                f"it: got that of rank {rank} of {before.size} (hosts {before}) on rank "
                f"{comm.rank} of {comm.size} (hosts {comm.topology}). Let every rank save its "
                "state_dict() in a separate file, or use Checkpoints, which any number of ranks "
                f"can load{'' if self.shares_optimizer else without}"
            )
