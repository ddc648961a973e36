"""``Merges``: runs the ``merge`` of a method on buffers, and takes the outer step.

After a merge, every rank has the whole result. So each rank keeps the whole anchor and takes the
outer step for the whole model: this costs memory, but sends nothing more.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING

import numpy as np

from localsgd.arrays import FlatArrays
from localsgd.averagers.outer_steps import Counts
from localsgd.comm.contract import Array
from localsgd.outer import Anchor, OuterOptimizer
from localsgd.store import Keep, Kept, Owner

if TYPE_CHECKING:
    from localsgd.averagers.moves import Merged, MovesAverager
    from localsgd.averagers.rounds import Due


class Merges:
    """The merges of a model, or of one of its fragments.

    Attributes:
        kept: the anchor, and the arrays of the outer optimizer and of the method.
    """

    def __init__(self, method: MovesAverager, outer: OuterOptimizer | None, counts: Counts) -> None:
        self._method, self._outer, self._counts = Owner(method), outer, counts
        # Numbers may be set to 0 during training, and back, so the state stays complete.
        self._outer_keys = () if outer is None else outer.kept
        self.kept = Kept(method.comm, self._keeps)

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
        method, merged = self._method(), []
        # A method in the rounds of another averager does not count steps itself.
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
        own, name = self._method().keeps(), type(self._method()).__name__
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
        must = f"merge of {type(self._method()).__name__} must return"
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
