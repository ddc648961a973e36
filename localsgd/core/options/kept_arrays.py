"""``KeptArrays``: the arrays that an averager keeps for its parameters between rounds."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, nullcontext
from typing import Any, Literal, TypeAlias

from localsgd.arrays import Arena
from localsgd.comm.changes import Change
from localsgd.comm.communicator import Communicator
from localsgd.core.options.compressed_rounds import CompressedRounds
from localsgd.core.options.merges import Merges
from localsgd.core.options.outer_steps import Counts, OuterSteps
from localsgd.core.rounds import Rounds
from localsgd.outer import OuterOptimizer
from localsgd.store import Entries, Group, Keep, Kept, Parameter, Parameters
from localsgd.store.kept import all_begun

# What a state is for: a checkpoint; undoing a round, without unfinished work in the background; or
# a worker that joins.
Use: TypeAlias = Literal["saved", "running", "joining"]


class KeptArrays:
    """The arrays for a whole model; iterating gives each ``Kept``.

    Attributes:
        optimizer: the outer optimizer, which ``outer`` or else ``merges`` applies.
        own: arrays that a method declares, whole on every rank.
        counts: the numbers of outer steps.
        has_update: whether the averager changes the mean with its ``update_of``.
        is_always_divided: whether a method's own arrays differ between the ranks that save them.
    """

    are_of_fragments = False

    def __init__(
        self,
        comm: Communicator,
        rounds: Rounds,
        optimizer: OuterOptimizer | None,
        compressed: CompressedRounds,
        *,
        steps_in_mean: bool,
    ) -> None:
        self._comm, self._rounds, self.optimizer = comm, rounds, optimizer
        self.counts, self.compressed, self.own = Counts(), compressed, Kept(comm)
        self.outer = OuterSteps(optimizer if steps_in_mean else None, comm, self.counts)
        self.merges: Merges | None = None
        self.has_update = self.is_always_divided = False

    def keep(self, keeps: Callable[[], Mapping[str, Keep]]) -> Kept:
        """Declares a method's own arrays."""
        self.own = Kept(self._comm, keeps)
        return self.own

    def groups(self, parameters: Parameters | None) -> Sequence[Group]:
        """The arrays, and the buffers that they belong to."""
        kept = {"outer": self.outer.kept, "compression": self.compressed.kept, "own": self.own}
        if self.merges is not None:
            kept["merges"] = self.merges.kept
        if parameters is None:
            return [Group((), [], kept)]
        return [Group(parameters.arenas, parameters.places, kept)]

    def __iter__(self) -> Iterator[Kept]:
        for group in self.groups(None):
            yield from group.kept.values()

    @property
    def are_needed(self) -> bool:
        return any(kept.is_needed for kept in self)

    @property
    def are_plain(self) -> bool:
        """Whether there is no outer optimizer, no codec and no ``merge``."""
        return self.optimizer is None and self.merges is None and not self.compressed.wanted

    @property
    def leaves_out_frozen(self) -> bool:
        """Whether a round could move a frozen parameter, which a plain mean cannot."""
        return self.has_update or self.are_needed

    @property
    def are_divided(self) -> bool:
        """Whether each rank saves only its part, such as its shard of the anchor."""
        return self.is_always_divided or self.outer.outer is not None or self.compressed.acts

    @property
    def are_loaded(self) -> bool:
        """Whether the values of a saved state wait for ``begin``."""
        return any(kept.is_loaded and not kept.starts_from_mean for kept in self)

    @property
    def begun(self) -> bool:
        if self.merges is not None and not self.merges.kept.begun:
            return False
        return all_begun(self.outer.kept, self.compressed.kept, self.own)

    def begin(self, arenas: Sequence[Arena]) -> None:
        """Creates the arrays for these parameters. Collective."""
        self.outer.kept.begin(arenas)
        self.compressed.begin(arenas)
        self.own.begin(arenas)
        if self.merges is not None:
            self.merges.kept.begin(arenas)

    def begin_alone(self, parameters: Parameters) -> None:
        """In a joining worker, creates the arrays for the parameters that the others train."""
        for group in self.groups(parameters):
            for kept in group.kept.values():
                kept.begin_alone(group.buffers)

    def clear(self) -> None:
        """Discards the arrays; the next ``begin`` creates them from the mean of the workers."""
        self.counts.missed = {}
        for kept in self:
            kept.clear()

    def change(
        self,
        before: Parameters,
        now: Parameters,
        origins: Mapping[Parameter, Parameter],
        begin: Callable[[], None],
    ) -> None:
        """Moves the state of the parameters that have an origin to their new places. Collective.

        Args:
            begin: creates the arrays for the new parameters.
        """
        self._rounds.average_now(before.others(set(origins.values())))
        missed, counted = self.counts.missed, self._outer_steps(before)
        taken = {new: counted[old] - missed.get(old[1], 0) for new, old in origins.items()}
        left: dict[str, dict[Any, Any]] = {}
        for group in self.groups(before):
            for name, kept in group.kept.items():
                kept.leave(group.places, left.setdefault(name, {}))
        begin()
        for group in self.groups(now):
            for name, kept in group.kept.items():
                kept.carry(group.places, origins, left[name])
        ahead = {key[1]: steps - taken.get(key, 0) for key, steps in self._outer_steps(now).items()}
        self.counts.missed = {name: steps for name, steps in ahead.items() if steps}

    def _outer_steps(self, parameters: Parameters) -> dict[Parameter, int]:
        """For every parameter, the number of outer steps in its buffer."""
        found: dict[Parameter, int] = {}
        for group in self.groups(parameters):
            for index, places in enumerate(group.places):
                merged = group.kept["merges"].arrays[index] if "merges" in group.kept else {}
                steps = merged.get("outer steps", group.kept["outer"].rounds)
                found.update(dict.fromkeys(places, int(steps)))
        return found

    def entries(self, use: Use) -> dict[str, Entries]:
        """The entries of the state."""
        if use == "joining":
            return self.outer.for_joining
        kept = {"outer": self.outer.kept, "compression": self.compressed.kept}
        return {name: each for name, each in kept.items() if each.is_needed}

    def prepare_for_losses(self) -> None:
        """Makes rounds repeatable from now on. Collective if training has begun."""
        for kept in self:
            kept.may_fail = True
            kept.make_room()

    def regroup(self, parameters: Parameters | None, change: Change) -> None:
        """Divides the arrays among the current workers, as ``Kept.regroup``. Collective."""
        for group in self.groups(parameters):
            for kept in group.kept.values():
                kept.regroup(group.buffers, change)

    def start_rounds(self) -> None:
        """Starts work in the background, after a step that is complete on all workers."""

    def finish_rounds(self) -> None:
        """Waits until no round writes the arrays in the background."""

    def at_rest(self) -> AbstractContextManager[object]:
        """Shows the arrays as they are after the running rounds, within a ``with`` block."""
        return nullcontext()
