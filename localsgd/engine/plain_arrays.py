"""``PlainArrays``: presents a program's own arrays to the engine as arenas.

Ranks compare names and shapes in their first collective with them, and again after a change. A rank
whose arrays are invalid, or have changed, makes a call whose label names the entry. If the other
ranks are in a round instead, that mismatch is an error on all of them, so rounds need no message
for these checks.
"""

from __future__ import annotations

import warnings
from collections.abc import Iterator, Mapping
from contextlib import ExitStack, contextmanager, suppress
from typing import Any

import numpy as np

from localsgd.arrays import Arena, Layout
from localsgd.arrays.borrowed import BorrowedArena
from localsgd.arrays.trees import arrays_to_average, by_dtype, mapped
from localsgd.checks import agreed_beside, caller_level, difference
from localsgd.comm import NON_MEMBER, MismatchError, RankFailure
from localsgd.comm.contract import Array, Communicator
from localsgd.engine.engine import Engine

# A program that passes parts of its model in turn shows that within so many calls.
_WATCHED_CALLS = 100


class PlainArrays:
    """The arenas that stand for the arrays of one averager; there is one for each dtype."""

    def __init__(self, engine: Engine) -> None:
        self._engine = engine
        self._arenas: tuple[BorrowedArena, ...] = ()
        self._forms: dict[str, object] = {}
        self._lines: list[str] = []
        # For each group, the description of the arrays that its ranks have last compared.
        self._agreed: dict[Communicator, list[str]] = {}
        self._outlines: list[object] = []
        self._calls_to_watch = _WATCHED_CALLS if engine.counting.comm.rank == 0 else 0

    def __reduce__(self) -> tuple[Any, ...]:
        """A copy of the averager gets its arrays in its next call."""
        return PlainArrays, (self._engine,)

    @property
    def are_checked(self) -> bool:
        """Whether a call has accepted the program's arrays."""
        return bool(self._arenas)

    def watch_turns(self, params: object) -> None:
        """Warns on rank 0 if steps alternate between different arrays; call it in each step."""
        if not self._calls_to_watch:
            return
        outline = _outline(params)
        has_returned = outline in self._outlines and outline != self._outlines[-1]
        if outline not in self._outlines:
            self._outlines.append(outline)
        self._calls_to_watch = 0 if has_returned else self._calls_to_watch - 1
        if has_returned:
            warnings.warn(
                "average_parameters() gets different arrays in turn, but each call counts as a "
                "step, so some of them may never be averaged: pass all arrays in one list, or make "
                "an averager for each model",
                stacklevel=caller_level(),
            )

    @contextmanager
    def as_arenas(self, params: object, group: Communicator | None) -> Iterator[tuple[Arena, ...]]:
        """A block in which arenas stand for the arrays; collective in ``group`` if there is one."""
        if group is NON_MEMBER:
            group = None
        try:
            arrays = self._accept(params)
        except (TypeError, ValueError) as error:
            if group is not None:
                with suppress(MismatchError, RankFailure):
                    group.collect_ranks(None, label=f"invalid params: {error}")
            raise
        if group is not None:
            self._agree(group)
        with ExitStack() as stack:
            for arena in self._arenas:
                stack.enter_context(arena.borrowing(arrays))
            yield self._arenas

    def mean_of(self, params: object) -> Any:
        """As ``ModelAverager.mean_of``."""
        comm = self._engine.counting.comm
        copies = mapped(lambda leaf: leaf.copy() if isinstance(leaf, np.ndarray) else leaf, params)
        with PlainArrays(self._engine).as_arenas(copies, comm) as arenas:
            if comm is not NON_MEMBER:
                self._engine.rounds.average_now(arenas)
        return copies

    def fitting(self, params: object) -> tuple[Arena, ...]:
        """The arenas if they fit these arrays, and otherwise none."""
        with suppress(TypeError, ValueError):
            if _forms(self._arrays_in(params)) == self._forms:
                return self._arenas
        return ()

    def _arrays_in(self, params: object) -> dict[str, Array]:
        # Saved states and the blocks of a codec depend on the order, which is that of an arena.
        return arrays_to_average(params, keeps_order=self._engine.arrays.leaves_out_frozen)

    def _accept(self, params: object) -> dict[str, Array]:
        """Checks the arrays, and makes new arenas if names, shapes or dtypes have changed."""
        engine = self._engine
        arrays = self._arrays_in(params)
        forms = _forms(arrays)
        if forms == self._forms:
            return arrays
        engine.trained.check_workers(params)
        layouts = [Layout.of(part) for part in by_dtype(arrays)]
        lines = [line for layout in layouts for line in layout.lines()]
        if self._arenas:
            if engine.arrays.are_needed and engine.arrays.begun:
                raise ValueError(
                    "with outer=, compress= or merge=, params must keep their names, shapes and "
                    f"dtypes, got {difference(self._lines, lines)}: after a change, call "
                    "averager.reset() and averager.begin(params), or optimizer.restart()"
                )
            engine.trained.known = None
        self._arenas = tuple(BorrowedArena(layout, engine.counting.comm) for layout in layouts)
        self._forms = forms
        self._lines = lines
        return arrays

    def _agree(self, group: Communicator) -> None:
        before = self._agreed.get(group)
        if before == self._lines:
            return
        label = "comparing params"
        # The ranks of a worker in parts have different parameters, but need equal labels.
        if before is not None and len(group.ranks_of(0)) == 1:
            label = f"params with {difference(before, self._lines)}"
        agreed_beside(group, "params", lambda: self._lines, list, lambda _: (), label=label)
        self._agreed[group] = self._lines


def _outline(tree: object) -> object:
    """The names and shapes in a tree, without checks, and without consuming an iterator."""
    if isinstance(tree, dict):
        return {key: _outline(entry) for key, entry in tree.items()}
    if isinstance(tree, list | tuple):
        return [_outline(entry) for entry in tree]
    return getattr(tree, "shape", None)


def _forms(arrays: Mapping[str, Array]) -> dict[str, object]:
    return {name: (array.shape, array.dtype) for name, array in arrays.items()}
