"""``PlainArrays``: presents a program's own arrays to a rule as arenas.

Ranks compare names and shapes in their first collective with them, and again after a change. A rank
whose arrays are invalid, or have changed, makes a call whose label names the entry. If the other
ranks are in a round instead, that mismatch is an error on all of them, so rounds need no message
for these checks.

Arrays are matched by name. A plain mean sorts them. Kept arrays and the blocks of a codec depend on
the order, which is then that of a loaded state, or else that of the first rank.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Hashable, Iterator, Mapping, Sequence, ValuesView
from contextlib import suppress
from functools import partial
from typing import Any
from weakref import ref

import numpy as np

from localsgd.arrays import Arena, Layout
from localsgd.arrays.borrowed import BorrowedArena
from localsgd.arrays.trees import (
    arrays_to_average,
    by_dtype,
    is_reordered,
    leaves,
    mapped,
    untied_arrays,
)
from localsgd.checks import agreed_beside, difference
from localsgd.comm import NON_MEMBER, MismatchError, RankFailure
from localsgd.comm.communicator import Array, Communicator
from localsgd.core.kept_arrays import KeptArrays
from localsgd.core.parameters import TrainedParameters
from localsgd.core.refusals.models_in_turn import Turns
from localsgd.core.rounds import Rounds


class LazyArrays(partial[object]):
    """A call that finds the arrays; it stands for them, since most steps do not need them."""


class PlainArrays:
    """The arenas that stand for the arrays of one averager; there is one for each dtype.

    Attributes:
        are_checked: whether a call has accepted the program's arrays.
        needs_begin: whether the averager may keep arrays, which ``begin`` creates.
        calls_to_watch: how many more steps should call ``watch_turns``.
    """

    def __init__(self, rounds: Rounds, kept: KeptArrays, trained: TrainedParameters) -> None:
        self._comm = rounds.counting.comm
        self._rounds = rounds
        self._kept = kept
        self._trained = trained
        self._arenas: tuple[BorrowedArena, ...] = ()
        self._forms: dict[str, object] = {}
        self._lines: list[str] = []
        # The rule's order of names when the arenas were last checked against it.
        self._order: Sequence[str] | None = None
        # For each group, the description of the arrays that its ranks have last compared.
        self._agreed: dict[Communicator, list[str]] = {}
        self.are_checked = False
        self.needs_begin = self._kept.are_needed or not self._kept.are_plain
        self._turns_of_shapes = Turns(rounds)
        self._turns_of_memory = Turns(rounds, allows_rollback=True)
        self.calls_to_watch = self._turns_of_shapes.calls_left

    def __reduce__(self) -> tuple[Any, ...]:
        """A copy of the averager gets its arrays in its next call."""
        return PlainArrays, (self._rounds, self._kept, self._trained)

    def watch_turns(self, params: object) -> None:
        """Raises ValueError if steps alternate between different arrays."""
        arrays = [*arrays_in(params() if isinstance(params, LazyArrays) else params)]
        self._turns_of_shapes.watch(_outline(arrays))
        places = {_Place(array) for _, array in arrays}
        self._turns_of_memory.watch(self._turns_of_memory.overlapping(places))
        self.calls_to_watch = self._turns_of_shapes.calls_left

    def has_only(self, arena: Arena) -> bool:
        """Whether arrays with the layout of this arena would get it, and no other."""
        return self._arenas == (arena,) and self._trained.order == self._order

    def as_arenas(self, params: object, group: Communicator | None) -> _Loan:
        """A block in which arenas stand for the arrays; collective in ``group`` if there is one."""
        if group is NON_MEMBER:
            group = None
        if isinstance(params, LazyArrays):
            params = params()
        try:
            entries = leaves(params)
            arrays = self._accept(entries, params)
        except (TypeError, ValueError) as error:
            if group is not None:
                with suppress(MismatchError, RankFailure):
                    group.collect_ranks(None, label=f"invalid params: {error}")
            raise
        if group is not None and self._agreed.get(group) != self._lines:
            arrays = self._agree(group, entries, arrays)
        return _Loan(self._arenas, arrays)

    def mean_of(self, params: object) -> Any:
        """As ``ModelAverager.mean_of``."""
        comm = self._comm
        copies = mapped(lambda leaf: leaf.copy() if isinstance(leaf, np.ndarray) else leaf, params)
        with PlainArrays(self._rounds, self._kept, self._trained).as_arenas(copies, comm) as arenas:
            if comm is not NON_MEMBER:
                self._rounds.average_now(arenas)
        return copies

    def fitting(self, params: object) -> tuple[Arena, ...]:
        """The arenas if they fit these arrays, and otherwise none."""
        with suppress(TypeError, ValueError):
            if _forms(untied_arrays(leaves(params), self._forms)) == self._forms:
                return self._arenas
        return ()

    def _accept(self, entries: dict[str, Any], params: object) -> dict[str, Array]:
        """Checks the arrays, and makes new arenas if names, shapes, dtypes or the order are new."""
        order = self._trained.order
        if order == self._order:
            arrays = untied_arrays(entries, self._forms)
            if _forms(arrays) == self._forms:
                return arrays
        if self._kept.leaves_out_frozen:
            # Names that are already in the arenas keep their places.
            arrays = untied_arrays(entries, [*order, *self._forms])
            if _forms(arrays) == self._forms:
                arrays = _in_order(arrays, list(self._forms))
            arrays = _in_order(arrays, order)
        else:
            arrays = arrays_to_average(entries)
        self._trained.check_workers(params)
        self._arrange(arrays)
        self._order = order
        return arrays

    def _arrange(self, arrays: Mapping[str, Array]) -> None:
        """Makes arenas for these arrays in their order, unless the current ones fit."""
        layouts = [Layout.of(part) for part in by_dtype(arrays)]
        if layouts == [arena.layout for arena in self._arenas]:
            return
        lines = [line for layout in layouts for line in layout.lines()]
        if self._arenas:
            if self._kept.are_needed and self._kept.begun:
                raise ValueError(
                    "with outer=, compress= or merge=, params must keep their names, shapes and "
                    f"dtypes, got {difference(self._lines, lines)}: after a change, call "
                    "averager.reset() and averager.begin(params), or optimizer.restart()"
                )
            self._trained.known = None
        self._arenas = tuple(BorrowedArena(layout, self._comm) for layout in layouts)
        self._forms = _forms({name: arrays[name] for layout in layouts for name in layout.names})
        self._lines = lines
        self.are_checked = True

    def _agree(
        self, group: Communicator, entries: dict[str, Any], arrays: dict[str, Array]
    ) -> dict[str, Array]:
        """Compares names and shapes between the ranks, which take the first one's order."""
        before = self._agreed.get(group)
        label = "comparing params"
        # The ranks of a worker in parts have different parameters, but need equal labels.
        if before is not None and len(group.ranks_of(0)) == 1:
            label = f"params with {difference(before, self._lines)}"
        compare = partial(agreed_beside, group, "params", lambda: self._lines, label=label)
        are_equal = False
        if self._kept.leaves_out_frozen:
            _, are_equal = compare(lines=lambda _: (), beside=list)
            if not are_equal:
                order = group.collect_ranks(list(self._forms))[group.ranks_of(0)[group.part]]
                reordered = untied_arrays(entries, order)
                if reordered.keys() == set(order):
                    arrays = _in_order(reordered, order)
                    self._arrange(arrays)
        if not are_equal:
            compare(lines=list, beside=lambda _: ())
        self._agreed[group] = self._lines
        return arrays


class _Loan:
    """A block in which arenas have borrowed the program's arrays."""

    def __init__(self, arenas: tuple[BorrowedArena, ...], arrays: Mapping[str, Array]) -> None:
        self._arenas = arenas
        self._arrays = arrays

    def __enter__(self) -> tuple[Arena, ...]:
        for arena in self._arenas:
            arena.borrow(self._arrays)
        return self._arenas

    def __exit__(self, *error: object) -> None:
        for arena in self._arenas:
            arena.give_back()


class _Place:
    """Identifies an array's memory, also in a new view, but not in a later array at its address."""

    def __init__(self, array: Array) -> None:
        self._owner = ref(array.base if isinstance(array.base, np.ndarray) else array)
        self._address: int = array.__array_interface__["data"][0]

    def __hash__(self) -> int:
        return self._address

    def __eq__(self, other: object) -> bool:
        # An object has only one weak reference without a callback.
        is_same_owner = isinstance(other, _Place) and self._owner is other._owner
        return is_same_owner and self._address == hash(other)


def _in_order(arrays: dict[str, Array], order: Sequence[str]) -> dict[str, Array]:
    """The arrays with these names in this order; others, which are frozen, keep their places."""
    listed = set(order)
    names = [name for part in by_dtype(arrays) for name in part]
    if not is_reordered([name for name in names if name in listed], order):
        return arrays
    # A saved name is a string, where the program's key may be the member of an enum.
    keys = {name: name for name in names}
    ordered = iter(order)
    names = [keys[next(ordered)] if name in listed else name for name in names]
    return {name: arrays[name] for name in names}


def arrays_in(tree: object, keys: tuple[Hashable, ...] = ()) -> Iterator[tuple[Hashable, Array]]:
    """Each array with the keys of the dicts around it; it neither checks nor reads iterators."""
    if isinstance(tree, np.ndarray):
        yield keys, tree
    elif isinstance(tree, dict):
        for key, entry in tree.items():
            yield from arrays_in(entry, (*keys, key))
    elif isinstance(tree, list | tuple | ValuesView):
        for entry in tree:
            yield from arrays_in(entry, keys)


def _outline(arrays: Sequence[tuple[Hashable, Array]]) -> set[Hashable]:
    """Identifies arrays by keys and shape, since they may be new objects in each step."""
    counts = Counter((keys, array.shape) for keys, array in arrays)
    return {(form, index) for form, count in counts.items() for index in range(count)}


def _forms(arrays: Mapping[str, Array]) -> dict[str, object]:
    return {name: (array.shape, array.dtype) for name, array in arrays.items()}
