"""``KeptArrays``: the arrays that an averager keeps for its parameters between rounds."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, nullcontext
from itertools import groupby
from typing import Any, Literal

from localsgd.arrays import Arena
from localsgd.comm.changes import Change
from localsgd.core.rounds import Rounds
from localsgd.outer import Numbers, OuterOptimizer
from localsgd.store import Entries, Flat, Group, Keep, Kept, Parameter, Parameters

# What a state is for: a checkpoint; undoing a round, without unfinished work in the background; or
# a worker that joins.
type Use = Literal["saved", "running", "joining"]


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


class KeptArrays:
    """The arrays that a method declares; iterating gives each ``Kept``.

    Attributes:
        optimizer: the outer optimizer, if a subclass has one.
        own: the declared arrays, whole on every rank.
        counts: the numbers of outer steps.
        is_always_divided: whether the arrays differ between the ranks that save them.
    """

    are_of_fragments = False
    optimizer: OuterOptimizer | None = None
    codec_description = "none"

    def __init__(self, rounds: Rounds) -> None:
        self._comm = rounds.counting.comm
        self._rounds = rounds
        self.counts = Counts()
        self.own = Kept(self._comm)
        self.is_always_divided = False

    def keep(self, keeps: Callable[[], Mapping[str, Keep]]) -> Kept:
        """Declares a method's own arrays."""
        self.own = Kept(self._comm, keeps)
        return self.own

    def groups(self, parameters: Parameters | None) -> Sequence[Group]:
        """The arrays, and the buffers that they belong to."""
        kept = self._by_name()
        if parameters is None:
            return [Group((), [], kept)]
        return [Group(parameters.arenas, parameters.places, kept)]

    def _by_name(self) -> dict[str, Kept]:
        return {"own": self.own}

    def __iter__(self) -> Iterator[Kept]:
        for group in self.groups(None):
            yield from group.kept.values()

    @property
    def are_needed(self) -> bool:
        return any(kept.is_needed for kept in self)

    @property
    def are_plain(self) -> bool:
        """Whether there is no outer optimizer, no codec and no ``merge``."""
        return True

    @property
    def are_inactive(self) -> bool:
        """Whether a round of all is a plain mean, as also with a codec on one host."""
        return not self.are_needed

    @property
    def leaves_out_frozen(self) -> bool:
        """Whether a round could move a frozen parameter, which a plain mean cannot."""
        return self.are_needed

    @property
    def are_divided(self) -> bool:
        """Whether each rank saves only its part, such as its shard of the anchor."""
        return self.is_always_divided

    @property
    def are_loaded(self) -> bool:
        """Whether the values of a saved state wait for ``begin``."""
        return any(kept.is_loaded and not kept.starts_from_mean for kept in self)

    @property
    def begun(self) -> bool:
        return self.own.begun

    def check_parameters(self, arenas: Sequence[Arena]) -> None:
        """Lets the method refuse its first parameters. Collective."""

    def require_fit(self, arenas: Sequence[Arena]) -> None:
        """Raises on every rank if the loaded shards of one have other lengths. Collective."""

    def begin(self, arenas: Sequence[Arena]) -> None:
        """Creates the arrays for these parameters. Collective."""
        self.own.begin(arenas)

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
                stepped = group.kept["outer"].rounds if "outer" in group.kept else 0
                steps = merged.get("outer steps", stepped)
                found.update(dict.fromkeys(places, int(steps)))
        return found

    def entries(self, use: Use) -> dict[str, Entries]:
        """The entries of the state."""
        return {}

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
