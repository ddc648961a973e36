"""The state of an averager between rounds: how it is saved, loaded, and divided among ranks."""

from __future__ import annotations

import warnings
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from numbers import Real
from typing import TYPE_CHECKING, Any, Literal, TypeAlias

import numpy as np

from localsgd.arrays import Arena
from localsgd.averagers.compressed_rounds import CompressedRounds
from localsgd.averagers.merges import Merges
from localsgd.averagers.outer_steps import Counts, OuterSteps
from localsgd.checks import caller_level, checked_flag, words_of
from localsgd.comm import NON_MEMBER, Topology
from localsgd.comm.changes import Change
from localsgd.comm.contract import Communicator
from localsgd.outer import OuterOptimizer
from localsgd.resizing import SavedStates
from localsgd.schedules import DecidingSchedule, Schedule
from localsgd.store import (
    Entries,
    Group,
    Keep,
    Kept,
    Owner,
    Parameter,
    Parameters,
    Value,
    count,
    current_state,
    each_entry,
    frozen_in,
    resized_state,
    state_of,
)

if TYPE_CHECKING:
    from localsgd.averagers.moves import MovesAverager
    from localsgd.averagers.rounds import Ledger

# The purpose of a state.
Use: TypeAlias = Literal["saved", "running", "joining"]
# The entry of a state that names the rank that has saved it, since each rank saves only its part.
_SAVED_BY = "saved by"
# To compare the shards of two layouts, cut a buffer of this length.
_LENGTH = 1 << 30


class AveragerState:
    """The base class of averagers with their state.

    Attributes:
        step: the number of local steps so far.
        comm: the workers that take part.
        shares_optimizer: whether each rank also has only a part of the optimizer's state.
    """

    step: int
    comm: Communicator
    shares_optimizer: bool = False
    _schedule: Schedule
    _ledger: Ledger
    _optimizer: OuterOptimizer | None
    _outer: OuterSteps
    _compressed: CompressedRounds
    _merges: Merges | None = None
    _method: Owner[MovesAverager] | None
    _counts: Counts
    # Arrays that a subclass keeps for every parameter, whole on every rank.
    _kept: Kept
    # Other declared entries, by their key in the state; and additional ones for joining workers.
    _entries: dict[str, Entries]
    _joining: dict[str, Entries]
    _hyperparameters: dict[str, Hyperparameters]
    _parameters: Parameters | None = None
    # The names of the parameters in its arenas that rounds leave out, sorted.
    _frozen: list[str]
    # The names of the parameters to which its arrays belong, in the order of the arenas.
    _order: list[str]

    def _groups(self, arenas: Sequence[Arena]) -> Sequence[Group]:
        """The kept arrays, and the buffers that they belong to."""
        places = [] if self._parameters is None else self._parameters.places
        kept = {"outer": self._outer.kept, "compression": self._compressed.kept, "own": self._kept}
        if self._merges is not None:
            kept["merges"] = self._merges.kept
        return [Group(arenas, places, kept)]

    @property
    def keeps_arrays(self) -> bool:
        """Whether it has arrays for the parameters between rounds, such as an anchor."""
        return any(kept.is_needed for kept in self._all_kept())

    @property
    def _leaves_out_frozen(self) -> bool:
        """Whether a round could move a frozen parameter, which a plain mean cannot."""
        return self.keeps_arrays

    @property
    def moves_unchanged(self) -> bool:
        """Whether a codec or weight decay may move a parameter that no worker has changed."""
        method = self if self._method is None else self._method()
        has_codec = self._compressed.acts or getattr(method, "codec", None) is not None
        numbers = getattr(self._optimizer, "hyperparameters", {})
        return has_codec or bool(numbers.get("weight_decay"))

    @property
    def has_started(self) -> bool:
        """Whether it has counted a step, or has a state that belongs to certain parameters."""
        return bool(self.step or self._order)

    @property
    def starts_from_mean(self) -> bool:
        """Whether ``begin`` will read the parameters, although training continues."""
        return any(kept.starts_from_mean for kept in self._all_kept())

    def reset(self) -> None:
        """Discards anchor, outer momentum and running rounds; ``begin`` must follow.

        Not collective. The step count stays.
        """
        self._counts.missed, self._order = {}, []
        if not self.keeps_arrays:
            self._parameters = None
        for kept in self._all_kept():
            kept.clear()

    def _outer_steps(self) -> dict[Parameter, int]:
        """For every parameter, the number of outer steps in its buffer."""
        found: dict[Parameter, int] = {}
        for group in self._groups(()):
            for index, places in enumerate(group.places):
                merged = group.kept["merges"].arrays[index] if "merges" in group.kept else {}
                steps = merged.get("outer steps", group.kept["outer"].rounds)
                found.update(dict.fromkeys(places, int(steps)))
        return found

    def _all_kept(self) -> Iterator[Kept]:
        for group in self._groups(()):
            yield from group.kept.values()

    def snapshot(self) -> dict[str, Any]:
        """Copies of everything that a round may change, for ``put_back``. Not collective."""
        return self._state("running")

    def put_back(self, snapshot: Mapping[str, Any]) -> None:
        """Restores everything from a ``snapshot``, before ``regroup``. Not collective."""
        self._load(snapshot, "running")

    def regroup(self, params: Sequence[Arena], change: Change) -> None:
        """Continues with the current workers of the group. Collective.

        If more workers are lost, it is called again with all changes since the last
        ``settle_regrouping``.

        Args:
            params: as before the round that failed; may be empty if training has not begun.
            change: how the group changed.

        Warns:
            UserWarning: if a state was loaded and training has not begun with it, so that the
                parts of lost workers cannot be read.
        """
        is_loaded = any(kept.is_loaded and not kept.starts_from_mean for kept in self._all_kept())
        if is_loaded and self._shares_state():
            self.reset()
            warnings.warn(
                "a worker was lost with its part of a state that was just loaded, so outer steps "
                "start again from the model: load before you create the Survival, or with "
                "survival.hold(saves.load)",
                stacklevel=caller_level(),
            )
        for group in self._groups(params if self._parameters is None else self._parameters.arenas):
            for kept in group.kept.values():
                kept.regroup(group.buffers, change)
        self._follow(change)

    def _follow(self, change: Change) -> None:
        """Adapts to a changed group, after the state was divided again. Collective."""

    def settle_regrouping(self) -> None:
        """Records that all workers have completed ``regroup``."""
        for kept in self._all_kept():
            kept.settle_regrouping()

    def be_held(self) -> None:
        """Lets a ``Survival`` run and repeat the rounds from now on.

        Collective if training has begun.

        Raises:
            ValueError: if this is not possible now.
        """
        for kept in self._all_kept():
            kept.may_fail = True
            kept.make_room()

    def words(self) -> list[str]:
        """Descriptions that must be equal on a worker that joins."""
        with ExitStack() as stack:
            # A joining worker takes over numbers that were changed during training.
            for numbers in self._hyperparameters.values():
                stack.enter_context(numbers.as_given())
            return [
                f"averager {self!r}",
                f"outer optimizer {self._optimizer!r}",
                f"codec {self._compressed.words}",
            ]

    def state_for_new(self) -> dict[str, Any]:
        """The state for a new rank of the group, before ``regroup`` gives it its part."""
        return self._state("joining")

    def take_over(self, state: Mapping[str, Any]) -> None:
        """Loads the ``state_for_new`` of another rank, except what only concerns that worker.

        Not collective.
        """
        known, frozen = self._parameters, state.get("frozen", [])
        if known is not None and frozen != known.frozen:
            self._parameters = Parameters(known.whole, frozen)
            self._begin_alone(self._parameters.arenas)
        self._load(state, "joining")
        for kept in self._all_kept():
            kept.clear_own()

    def _begin_alone(self, arenas: Sequence[Arena]) -> None:
        """In a joining worker, creates the arrays for the parameters that the others train."""
        for group in self._groups(arenas):
            for kept in group.kept.values():
                kept.begin_alone(group.buffers)

    def state_dict(self) -> dict[str, Any]:
        """Everything that this rank needs to resume: JSON values, and arrays of outer steps.

        This includes the step, the schedule and its decisions, and for every level, the largest
        first, the samples and the step of its last round.
        """
        return {**self._state("saved"), **self._saved_by()}

    def load_state_dict(self, state_dict: Mapping[str, Any]) -> None:
        """Loads a ``state_dict``; not collective.

        Warns:
            UserWarning: if it was saved with another schedule; this averager keeps its own.

        Raises:
            TypeError, ValueError: if it does not fit; nothing has changed then.
        """
        frozen = frozen_in(state_dict) if self._leaves_out_frozen else []
        before = None
        if frozen != self._frozen and self._parameters is not None:
            # The saved arrays belong to other parameters, with which training begins again.
            before = self.snapshot()
            self.reset()
        try:
            self._load(state_dict, "saved")
        except BaseException:
            if before is not None:
                self.put_back(before)
            raise
        self._frozen = frozen

    def resized_state(self, saved: SavedStates) -> dict[str, Any]:
        """This rank's state, from one that a group of another size or layout has saved. Collective.

        Outer state is divided again, with the same values. If the number of ranks has changed, all
        start from the mean, and samples recorded since the last round are dropped.
        """
        entries = self._all_entries("saved")
        current = SavedStates(
            saved.comm, saved.before, lambda rank: current_state(saved.of(rank), entries)
        )
        own = {key: value for key, value in current.own.items() if key != _SAVED_BY}
        return {**own, **resized_state(entries, current), **self._saved_by()}

    def _all_entries(self, use: Use) -> dict[str, Entries]:
        """All entries of the state, by key.

        Args:
            use: "saved" for a checkpoint; "running" for everything that a round may change, without
                unfinished background work; "joining" for the state of a joining worker.
        """
        numbers, ledger = self._hyperparameters.items(), self._ledger

        def checked(name: str, saved: Any) -> list[int | None]:
            if not isinstance(saved, Sequence) or len(saved) != len(ledger.samples):
                raise ValueError(
                    f"{name} must be a list with one entry for each of {len(ledger.samples)} "
                    f"levels, got {saved!r}"
                )
            return [_count_or_none(name, n) if name == "samples" else count(name, n) for n in saved]

        found: dict[str, Entries] = {
            **self._entries,
            "step": Value(self, "step", count),
            # With another number of workers, training resumes without samples.
            "samples": Value(
                ledger, "samples", checked, resized=lambda saved: [None] * len(saved.own)
            ),
            "settled": Value(ledger, "settled", checked),
            "skipped": Value(ledger, "skipped", checked_flag, resized=lambda _: False),
            # Earlier versions did not save it.
            "of step": Value(
                ledger, "of_step", _count_or_none, missing=None, resized=lambda _: None
            ),
            "hyperparameters": {owner: Value(n, "pairs", missing={}) for owner, n in numbers},
        }
        if self._leaves_out_frozen:
            found["frozen"] = Value(self, "_frozen", missing=[])
        if self.keeps_arrays:
            found["order"] = Value(self, "_order", self._checked_order, missing=[])
            found["missed"] = Value(self._counts, "missed", missing={})
        if use == "running":
            found.update(parameters=Value(self, "_parameters"), order=Value(self, "_order"))
        if use == "joining":
            return {**found, **self._joining, **self._outer.for_joining}
        for name, kept in ("outer", self._outer.kept), ("compression", self._compressed.kept):
            if kept.is_needed:
                found[name] = kept
        if use == "running":
            points = {key: entry for key, entry in found.items() if isinstance(entry, Kept)}
            found.update({key: Value(kept, "point") for key, kept in points.items()})
        return found

    def _checked_order(self, name: str, saved: list[str]) -> list[str]:
        if self._parameters is not None and any(kept.arrays for kept in self._all_kept()):
            return self._parameters.checked_order(saved)
        return saved

    def _state(self, use: Use) -> dict[str, Any]:
        decided = {}
        if isinstance(self._schedule, DecidingSchedule):
            decided["decided"] = self._schedule.state_dict()
        return {"schedule": words_of(self._schedule), **state_of(self._all_entries(use)), **decided}

    def _load(self, state_dict: Mapping[str, Any], use: Use) -> None:
        entries = self._all_entries(use)
        state = state_dict if use == "running" else current_state(state_dict, entries)
        found = [*each_entry(entries, state, "an averager's state dict")]
        for name, entry, value in found:
            entry.check_state_dict(name, value)
        self._check_saved_by(state.get(_SAVED_BY))
        saved, deciding = state.get("schedule"), self._schedule
        same = saved == words_of(deciding)
        if isinstance(deciding, DecidingSchedule) and same:
            deciding.checked_state(state.get("decided", {}))
        if not same:
            warnings.warn(
                f"Loaded state was saved with schedule {saved}, this averager continues with "
                f"{words_of(deciding)}.",
                stacklevel=caller_level(),
            )
        for _, entry, value in found:
            entry.load_state_dict(value)
        if isinstance(deciding, DecidingSchedule):
            if same:
                deciding.load_state_dict(state["decided"])
            else:
                deciding.restart()

    def _keep(self, key: str, keeps: Callable[[], Mapping[str, Keep]]) -> None:
        """Declares arrays that are kept for every parameter, under a key of the state."""
        self._kept = Kept(self.comm, keeps)
        self._declare(key, self._kept)

    def _declare(self, key: str, kept: Kept) -> None:
        """Adds arrays to the state; raises ValueError if it has another entry with this key."""
        taken = {"schedule", "decided", "outer", "compression", _SAVED_BY}
        taken |= self._all_entries("saved").keys()
        if key in taken:
            raise ValueError(f"key must be none of {', '.join(sorted(taken))}, got {key!r}")
        self._entries[key] = kept

    def _keep_numbers(self, *names: str) -> None:
        """Saves attributes that are numbers and that a program may change."""
        self._hyperparameters["averager"] = Hyperparameters(self, names)

    def _saved_by(self) -> dict[str, Any]:
        if self.comm is NON_MEMBER or not (self.shares_optimizer or self._shares_state()):
            return {}
        topology = self.comm.topology
        by = {"rank": self.comm.rank, "size": topology.size, "hosts": str(topology)}
        return {_SAVED_BY: by}

    def _check_saved_by(self, saved: Mapping[str, Any] | None) -> None:
        """Raises ValueError if a state belongs to another rank.

        PyTorch programs often load rank 0's state on all ranks, which would give the others a wrong
        anchor. Another layout of hosts is fine if this rank has the same shards in it. States of
        earlier versions do not name the rank.
        """
        comm = self.comm
        if saved is None or comm is NON_MEMBER:
            return
        rank, before = saved["rank"], Topology.parse(saved["hosts"], saved["size"])
        same_rank = (rank, before.size) == (comm.rank, comm.size)
        if not same_rank or before.shard(_LENGTH, rank) != comm.shard(_LENGTH):
            without = (
                ". If there is only this file, load it without its 'averager': outer steps then "
                "start again from the model"
            )
            raise ValueError(
                "every rank must load the state that it has saved itself, since each has a part of "
                f"it: got that of rank {rank} of {before.size} (hosts {before}) on rank "
                f"{comm.rank} of {comm.size} (hosts {comm.topology}). Let every rank save its "
                "state_dict() in a separate file, or use Checkpoints, which any number of ranks "
                f"can load{'' if self.shares_optimizer else without}"
            )

    def _shares_state(self) -> bool:
        """Whether each rank saves only its part, such as its shard of the anchor."""
        return self._outer.outer is not None or self._compressed.acts


def _count_or_none(name: str, saved: Any) -> int | None:
    return None if saved is None else count(name, saved)


class Hyperparameters:
    """Numbers that a program may change during training, such as an outer learning rate.

    A checkpoint has the current value of each number, and the value that the program first passed.
    When it is loaded, the current value is restored, unless the program now passes another first
    value.
    """

    def __init__(self, owner: object, names: Sequence[str] = ()) -> None:
        """Remembers the current numbers as those that the program has passed.

        Args:
            owner: the object with the numbers, as attributes or in a dict ``hyperparameters``.
            names: the numbers to use; by default all but private ones.
        """
        self._owner, self._names = Owner(owner), names
        self._given = self._now()

    @property
    def _values(self) -> dict[str, Any]:
        found = getattr(self._owner(), "hyperparameters", None)
        return found if isinstance(found, dict) else vars(self._owner())

    def _now(self) -> dict[str, Any]:
        values = self._values
        names = self._names or [name for name in values if not name.startswith("_")]
        found = {name: values[name] for name in names}
        return {
            name: value.item() if isinstance(value, np.generic) else value
            for name, value in found.items()
            if all(isinstance(n, Real) for n in (value if isinstance(value, tuple) else [value]))
        }

    @contextmanager
    def as_given(self) -> Iterator[None]:
        """Sets the numbers to those that the program has passed, within a ``with`` block."""
        now = self._now()
        self._values.update(self._given)
        try:
            yield
        finally:
            self._values.update(now)

    @property
    def pairs(self) -> dict[str, Any]:
        """The first and the current value of every number.

        When you set it, numbers with the same first value get the saved current value.
        """
        return {name: [self._given.get(name), value] for name, value in self._now().items()}

    @pairs.setter
    def pairs(self, saved: Mapping[str, Any]) -> None:
        for name, pair in saved.items():
            # JSON has no tuples.
            given, value = (tuple(entry) if isinstance(entry, list) else entry for entry in pair)
            if name in self._given and self._given[name] == given:
                self._values[name] = value
