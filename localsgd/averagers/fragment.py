"""``Fragment``: buffers with copies of some parameters of a model."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from typing import Any

import numpy as np

from localsgd.arrays import Arena, FlatArrays, Layout
from localsgd.comm.contract import Array
from localsgd.store import Places


class FragmentPart(FlatArrays):
    """The buffer for those parameters of a fragment that are in arena number ``index``."""

    def __init__(self, index: int, layout: Layout, flat: Array) -> None:
        super().__init__(layout, flat)
        self.index = index

    def __deepcopy__(self, memo: object) -> FragmentPart:
        return FragmentPart(self.index, self.layout, self.flat.copy())

    def pairs(self, arenas: Sequence[FlatArrays], flat: Array) -> Iterator[tuple[Array, Array]]:
        """Views of every parameter in its arena, and in an array like the buffer."""
        arena = arenas[self.index]
        for name, place in self.layout.parts.items():
            yield arena.flat[arena.slice_of(name)], flat[place]


class Fragment:
    """A fragment with buffers for its parameters, which may be in several arenas."""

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

    def take(self, arenas: Sequence[FlatArrays], *, keep_progress: bool = False) -> None:
        """Copies the parameters to the buffers.

        Args:
            keep_progress: whether to save them, so that ``give`` keeps the local steps since then.
        """
        for part in self.parts:
            for values, mine in part.pairs(arenas, part.flat):
                mine[...] = values
        self._before = [part.flat.copy() for part in self.parts] if keep_progress else None

    def give(self, arenas: Sequence[FlatArrays], mixing: float = 0.0) -> None:
        """Copies the buffers to the parameters: ``buffer + mixing (parameters - buffer)``."""
        if self._before is not None:
            befores, self._before = self._before, None
            self.shift(arenas, befores)
            return
        for part in self.parts:
            for values, result in part.pairs(arenas, part.flat):
                if mixing:
                    values -= result
                    values *= values.dtype.type(mixing)
                    values += result
                else:
                    values[...] = result

    def shift(self, arenas: Sequence[FlatArrays], befores: Sequence[Array]) -> None:
        """Adds the buffers minus ``befores`` to the parameters; overwrites ``befores``.

        This keeps the local steps since then.
        """
        for part, before in zip(self.parts, befores, strict=True):
            np.subtract(part.flat, before, out=before)
            for values, moved in part.pairs(arenas, before):
                values += moved

    @property
    def content(self) -> dict[str, Any]:
        """Copies of the buffers, which can be restored."""
        before = None if self._before is None else [array.copy() for array in self._before]
        return {"flats": [part.flat.copy() for part in self.parts], "before": before}

    @content.setter
    def content(self, saved: Any) -> None:
        for array, part in zip(saved["flats"], self.parts, strict=True):
            part.flat[...] = array
        self._before = None if saved["before"] is None else [np.array(a) for a in saved["before"]]
