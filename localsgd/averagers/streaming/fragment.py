"""``Fragment``: buffers with copies of some parameters of a model.

The arenas make the copies, so that those of a model on a device can overlap training.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

import numpy as np

from localsgd.arrays import Arena, FlatArrays, Layout
from localsgd.comm.communicator import Array
from localsgd.store import Places


class FragmentPart(FlatArrays):
    """The buffer for those parameters of a fragment that are in arena number ``index``."""

    def __init__(self, index: int, layout: Layout, flat: Array) -> None:
        super().__init__(layout, flat)
        self.index = index

    def __deepcopy__(self, memo: object) -> FragmentPart:
        return FragmentPart(self.index, self.layout, self.flat.copy())


def can_divide(arenas: Sequence[Arena]) -> bool:
    """Whether each value need only be copied once per host, in rounds with a codec."""
    return bool(arenas) and all(arena.can_divide() for arena in arenas)


class Fragment:
    """A fragment with buffers for its parameters, which may be in several arenas.

    Attributes:
        is_change: whether the buffers have what ``give`` adds to the parameters.
    """

    is_change = _in_place = False

    def __init__(
        self,
        names: Sequence[str],
        arenas: Sequence[FlatArrays],
        allocate: Callable[[int, np.dtype[Any]], Array] = np.empty,
    ) -> None:
        """``allocate`` returns memory for the buffers, whose ``lengths`` are known before."""
        self.parts: list[FragmentPart] = []
        for index, arena in enumerate(arenas):
            if mine := sorted(arena.keys() & names, key=arena.layout.numbers.__getitem__):
                layout = Layout.of({name: arena[name] for name in mine})
                self.parts.append(FragmentPart(index, layout, allocate(layout.count, layout.dtype)))
        self._before: list[Array] | None = None
        # The ends of copies that have started: to the buffers, and from them to these arenas.
        self._taking: tuple[list[Callable[[], None]], bool] | None = None
        self._giving: tuple[tuple[FlatArrays, ...], list[Callable[[float], None]]] | None = None

    @classmethod
    def in_place(cls, arenas: Sequence[FlatArrays]) -> Fragment:
        """All parameters, with the arenas' memory as buffers; no step may run during a round."""
        made = cls((), ())
        made.parts = [FragmentPart(index, it.layout, it.flat) for index, it in enumerate(arenas)]
        made._in_place = True
        return made

    def move(self, allocate: Callable[[int, np.dtype[Any]], Array]) -> None:
        """Copies the buffers to this memory, and uses that from now on."""
        former, self._giving, self._in_place = self.parts, None, False
        self.parts = [
            FragmentPart(it.index, it.layout, allocate(it.layout.count, it.dtype)) for it in former
        ]
        for part, old in zip(self.parts, former, strict=True):
            part.flat[...] = old.flat

    def _to_copy(self, arenas: Sequence[FlatArrays]) -> list[FragmentPart]:
        """The parts, or none if they are the arenas' memory, which then has a device's values."""
        if self._in_place and all(it.flat is arenas[it.index].flat for it in self.parts):
            return []
        return self.parts

    def __getstate__(self) -> dict[str, Any]:
        return {**vars(self), "_taking": None, "_giving": None}

    @staticmethod
    def lengths(names: Sequence[str], arenas: Sequence[Arena]) -> list[tuple[int, np.dtype[Any]]]:
        """The number of elements and the dtype of the buffer for each arena that has some."""
        parts = [(arena, [name for name in names if name in arena]) for arena in arenas]
        return [(sum(arena[n].size for n in mine), arena.dtype) for arena, mine in parts if mine]

    def places(self) -> Places:
        """For every part, the arena's number, and the name and place of each parameter."""
        return [
            {(part.index, name): part.slice_of(name) for name in part.names} for part in self.parts
        ]

    def take(self, arenas: Sequence[FlatArrays], *, divides: bool = False) -> None:
        """Copies the parameters to the buffers."""
        self.start_take(arenas, divides=divides)
        self.finish_take()

    def start_take(
        self, arenas: Sequence[FlatArrays], *, keep_progress: bool = False, divides: bool = False
    ) -> bool:
        """Starts ``take``; returns whether ``finish_take`` need not wait. Training may continue.

        Args:
            keep_progress: whether to save them, so that ``give`` keeps the local steps since then.
            divides: whether to copy only the parts that this rank holds; see ``can_divide``.
        """
        self._before, self._giving, self.is_change = None, None, False
        for part in self.parts:
            part.is_divided = divides
        started = [arenas[part.index].start_read(part) for part in self._to_copy(arenas)]
        self._taking = [wait for wait in started if wait is not None], keep_progress
        return not any(started)

    def finish_take(self) -> None:
        """Waits until the buffers have the parameters; in any thread."""
        if self._taking is not None:
            (waits, keep_progress), self._taking = self._taking, None
            for wait in waits:
                wait()
            self._before = [part.flat.copy() for part in self.parts] if keep_progress else None

    def start_give(self, arenas: Sequence[FlatArrays]) -> None:
        """Starts the copies of the next ``give``, in any thread; buffers must then not change."""
        befores = [None] * len(self.parts) if self._before is None else self._before
        applies = [
            arenas[part.index].start_write(part, old, adds=self.is_change)
            for part, old in zip(self._to_copy(arenas), befores, strict=False)
        ]
        self._giving = tuple(arenas), applies

    def give(self, arenas: Sequence[FlatArrays], mixing: float = 0.0) -> None:
        """Copies the buffers to the parameters: ``buffer + mixing (parameters - buffer)``."""
        if self._giving is None or self._giving[0] != tuple(arenas):
            self.start_give(arenas)
        assert self._giving is not None
        applies, self._giving, self._before = self._giving[1], None, None
        for apply in applies:
            apply(mixing)

    def shift(self, arenas: Sequence[FlatArrays], befores: Sequence[Array]) -> None:
        """Adds the buffers minus ``befores`` to the parameters; may overwrite ``befores``.

        This keeps the local steps since then.
        """
        self._before, self._giving = list(befores), None
        self.give(arenas)

    @property
    def content(self) -> dict[str, Any]:
        """Copies of the buffers, which can be restored."""
        before = None if self._before is None else [array.copy() for array in self._before]
        found = {"flats": [part.flat.copy() for part in self.parts], "before": before}
        return {**found, "is change": True} if self.is_change else found

    @content.setter
    def content(self, saved: Any) -> None:
        self._taking, self._giving, self.is_change = None, None, saved.get("is change", False)
        for array, part in zip(saved["flats"], self.parts, strict=True):
            part.flat[...] = array
        self._before = None if saved["before"] is None else [np.array(a) for a in saved["before"]]
