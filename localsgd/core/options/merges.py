"""``Merges``: runs the ``merge`` of a method on buffers, and takes the outer step.

After a merge, every rank has the whole result. So each rank keeps the whole anchor and takes the
outer step for the whole model: this costs memory, but sends nothing more.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import TYPE_CHECKING, Any, Protocol

import numpy as np

from localsgd.arrays import Arena, FlatArrays
from localsgd.comm.communicator import Array, Communicator
from localsgd.core.kept_arrays import Counts
from localsgd.core.schedules import every
from localsgd.outer import Anchor, OuterOptimizer
from localsgd.store import Keep, Kept, Owner

if TYPE_CHECKING:
    from localsgd.core.rounds import Due

# The change for all workers, and new values of this rank's arrays, by name.
type Merged = tuple[Array | Callable[[], Array], Mapping[str, Array]]


class Method(Protocol):
    """Combines the workers' changes; only ``merge`` is required.

    ``keeps``, ``check_parameters`` and ``check_outer`` are as in ``MovesAverager``.
    """

    def merge(
        self,
        index: int,
        arena: FlatArrays,
        kept: Mapping[str, Array],
        group: Communicator,
        weight: float | None,
        label: str,
    ) -> Merged:
        """As ``MovesAverager.merge``."""


# A method, or a class of averagers that is called as ``merge(schedule, comm=comm)``.
type Merge = Method | Callable[..., Method]


def checked_merge(merge: Any, comm: Communicator, codec: object, name: str) -> Method | None:
    """The method that the averager with this name and codec got as ``merge=``."""
    if merge is None:
        return None
    is_class = isinstance(merge, type) or (callable(merge) and not hasattr(merge, "merge"))
    method: Method = merge(every(1), comm=comm) if is_class else merge
    if not hasattr(method, "merge"):
        raise TypeError(
            "merge must be an object with a method merge, or a subclass of MovesAverager with its "
            f"arguments as in partial(LowRankAverager, rank=2), got {merge!r}"
        )
    if codec is not None or getattr(method, "outer", None) is not None:
        raise ValueError(
            f"with merge={type(method).__name__}, pass a codec to that class and outer= to "
            f"{name}, got one of them at the other place"
        )
    return method


class Merges:
    """The merges of a model, or of one of its fragments.

    Attributes:
        kept: the anchor, and the arrays of the outer optimizer and of the method.
        key: their name in a state.
    """

    def __init__(
        self,
        comm: Communicator,
        method: Method,
        outer: OuterOptimizer | None,
        counts: Counts,
        *,
        is_owner: bool = False,
    ) -> None:
        """``is_owner`` says that the method is the averager that has this object."""
        if outer is not None and hasattr(method, "check_outer"):
            method.check_outer(outer)
        self._method = Owner(method) if is_owner else partial(_itself, method)
        self._outer, self._counts, self.key = outer, counts, getattr(method, "key", "merges")
        # Numbers may be set to 0 during training, and back, so the state stays complete.
        self._outer_keys = () if outer is None else outer.kept
        self.kept = Kept(comm, self._keeps)

    @property
    def method(self) -> Any:
        return self._method()

    def check_parameters(self, arenas: Sequence[Arena]) -> None:
        """Lets the method refuse these parameters. Collective."""
        if hasattr(self.method, "check_parameters"):
            self.method.check_parameters(arenas)

    def run(
        self,
        buffers: Sequence[FlatArrays],
        due: Due,
        weight: float | None,
        label: str,
        outer: OuterOptimizer | None,
    ) -> None:
        """Sets the buffers to the next anchor; nothing changes if a merge fails. Collective.

        Args:
            outer: the outer optimizer as it was when the round began.
        """
        method, merged = self.method, []
        if hasattr(method, "last_round"):
            # A ``MovesAverager`` in the rounds of another averager does not count steps itself.
            method.step, method.last_round = due.step - 1, due.before
        pairs = list(zip(buffers, self.kept.next_arrays, strict=True))
        for index, (buffer, kept) in enumerate(pairs):
            merged.append(method.merge(index, buffer, kept, due.group, weight, label))
            self._require_fitting(kept, merged[-1])
        for buffer, kept in pairs:
            change, later = merged.pop(0)
            change = change() if callable(change) else change
            for name, values in later.items():
                kept[name][...] = values
            if outer is not None:
                kept["outer steps"] += 1
            numbers = self._counts.of(buffer, int(kept.get("outer steps", 0)))
            Anchor(kept, buffer.dtype, outer, numbers).step_by(change, buffer.layout.parts.values())
            buffer.flat[...] = kept["anchor"]

    def _keeps(self) -> dict[str, Keep]:
        found = {"anchor": Keep("values")}
        if self._outer is not None:
            found["outer steps"] = Keep(lambda _: np.zeros((), np.int64))
            found.update(dict.fromkeys([*self._outer_keys, *self._outer.kept], Keep()))
        own: Mapping[str, Keep] = self.method.keeps() if hasattr(self.method, "keeps") else {}
        name = type(self.method).__name__
        if taken := sorted(found.keys() & own.keys()):
            raise ValueError(
                f"keeps of {name} must not use the names {sorted(found)}, which are "
                f"those of the anchor and the outer optimizer, got {taken}: rename them"
            )
        if parted := sorted(key for key, keep in own.items() if keep.place is not None):
            raise ValueError(
                f"keeps of {name} must declare arrays without place, which every "
                f"rank stores whole, as the anchor, got {parted} with one"
            )
        return {**found, **own}

    def _require_fitting(self, kept: Mapping[str, Array], merged: Merged) -> None:
        """Raises for results of ``merge`` that numpy would broadcast, or that nothing declares."""
        must = f"merge of {type(self.method).__name__} must return"
        if not isinstance(merged, tuple) or len(merged) != 2:
            raise TypeError(f"{must} the change and a dict of new arrays, got {merged!r}")
        moved, later = merged
        if unknown := sorted(later.keys() - kept.keys()):
            raise ValueError(f"{must} only arrays that are kept, {sorted(kept)}, got {unknown}")
        moves = [] if callable(moved) else [("anchor", moved)]
        for name, values in (*moves, *later.items()):
            if np.shape(values) != kept[name].shape:
                what = "a change" if values is moved else repr(name)
                raise ValueError(
                    f"{must} {what} of shape {kept[name].shape}, got {np.shape(values)}"
                )


def _itself(method: Method) -> Method:
    return method
