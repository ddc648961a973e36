"""Finds parameters again when training continues with more, fewer or other ones.

A parameter is the same if it is in the same memory. In numpy, where programs choose the names, it
is also the same if it has the same name, shape and dtype.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping, Sequence
from typing import Any

from localsgd.arrays import Arena, without
from localsgd.checks import difference
from localsgd.comm.communicator import Array, address_of

# The number of an arena, and a name in it.
type Parameter = tuple[int, str]
# The places of parameters, for every buffer.
type Places = Sequence[Mapping[Parameter, slice]]


class Parameters:
    """The parameters of a training, which can be found again in other arenas.

    Attributes:
        whole: the arenas that the program passes; empty in a copy of the averager, whose model was
            copied, too.
        frozen: the names in them that rounds leave out, sorted.
        arenas: the arenas, or their sections, with the other parameters.
    """

    def __init__(self, whole: Sequence[Arena], frozen: Sequence[str] = ()) -> None:
        # Keep the arenas alive, so that other parameters cannot get their addresses.
        self.whole, self.frozen, self.arenas = tuple(whole), list(frozen), without(whole, frozen)
        self._layouts = [arena.layout for arena in self.arenas]

    def __deepcopy__(self, memo: dict[int, Any]) -> Parameters:
        copied = Parameters((), self.frozen)
        copied._layouts = self._layouts
        return copied

    @property
    def places(self) -> Places:
        """The places of the parameters, for every arena."""
        return [
            {(number, name): place for name, place in layout.parts.items()}
            for number, layout in enumerate(self._layouts)
        ]

    def checked_order(self, saved: Sequence[str]) -> list[str]:
        """The names; raises ValueError if a state was saved with them in another order."""
        names = [name for layout in self._layouts for name in layout.names]
        if names != list(saved) and sorted(names) == sorted(saved):
            raise ValueError(
                "parameters must have the order with which the state was saved, got "
                f"{difference(saved, names)}: create the arenas as before"
            )
        return names

    def are_in(self, arenas: Sequence[Arena]) -> bool:
        """Whether these arenas have exactly these parameters, at the same places.

        Raises:
            ValueError: in a copy of the averager, for other layouts.
        """
        same = self._layouts == [arena.layout for arena in arenas]
        if not same and not self.whole:
            raise ValueError(
                f"a copy of an averager must first get a copy of its parameters, got {list(arenas)}"
            )
        pairs = zip(self.arenas, arenas, strict=False)
        return same and all(old.address == new.address for old, new in pairs)

    def origins(self, arenas: Sequence[Arena], *, by_name: bool) -> dict[Parameter, Parameter]:
        """The parameters of these arenas that existed before, with their former places."""
        at = {address_of(view): key for key, view in _views(self.arenas) if view.size}
        now = dict(_views(arenas))
        found = {key: at[address_of(view)] for key, view in now.items() if address_of(view) in at}
        if not by_name:
            return found
        taken, named = set(found.values()), dict[Any, Parameter]()
        for number, layout in enumerate(self._layouts):
            for name, shape in zip(layout.names, layout.shapes, strict=True):
                if (number, name) not in taken:
                    named[name, shape, layout.dtype] = number, name
        for (number, name), view in now.items():
            before = named.get((name, view.shape, arenas[number].dtype))
            if before is not None:
                found.setdefault((number, name), before)
        return found

    def others(self, known: Collection[Parameter]) -> list[Arena]:
        """All parameters except the known ones, each as a section of its arena."""
        rest = (key for key, _ in _views(self.arenas) if key not in known)
        return [self.arenas[number].section([name]) for number, name in rest]


def _views(arenas: Sequence[Arena]) -> Iterator[tuple[Parameter, Array]]:
    for number, arena in enumerate(arenas):
        for name, view in arena.items():
            yield (number, name), view
