"""``Fragment``: buffers with copies of some parameters of a model.

The arenas make the copies, so that those of a model on a device can overlap training.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import Any, NamedTuple, Protocol

import numpy as np

from localsgd.arrays import Arena, FlatArrays, Layout
from localsgd.arrays.arena import Residence
from localsgd.comm.communicator import Array, Communicator
from localsgd.store import Places

type Allocate = Callable[[int, np.dtype[Any]], Array]


class DeviceCopy(Residence, Protocol):
    """Has the values of a buffer during a round, and computes with them where they are."""

    def average(self, group: Communicator, options: Mapping[str, Any]) -> None:
        """Sets them to their mean, with the options of ``allreduce``. Collective."""

    def not_finite(self) -> tuple[int, int]:
        """As that of the buffer."""


class FragmentPart(FlatArrays):
    """The buffer for those parameters of a fragment that are in arena number ``index``."""

    residence: DeviceCopy | None = None

    def __init__(self, index: int, layout: Layout, flat: Array) -> None:
        super().__init__(layout, flat)
        self.index = index

    def average(self, group: Communicator, **options: Any) -> None:
        """Sets the values to their mean, with the options of ``allreduce``. Collective."""
        if self.residence is None:
            group.allreduce(self.flat, "mean", **options)
        else:
            self.residence.average(group, options)

    def not_finite(self) -> tuple[int, int]:
        return super().not_finite() if self.residence is None else self.residence.not_finite()

    def __deepcopy__(self, memo: object) -> FragmentPart:
        return FragmentPart(self.index, self.layout, self.flat.copy())


def can_divide(arenas: Sequence[Arena]) -> bool:
    """Whether each value need only be copied once per host, in rounds with a codec."""
    return bool(arenas) and all(arena.can_divide() for arena in arenas)


class _Read(NamedTuple):
    """Copies to the buffers that have started."""

    waits: list[Callable[[], None]]
    keeps_progress: bool


class _Write(NamedTuple):
    """Copies to these arenas that have started; each function gets the mixing, and ends one."""

    arenas: tuple[FlatArrays, ...]
    finishes: list[Callable[[float], None]]


class Fragment:
    """A fragment with buffers for its parameters, which may be in several arenas.

    Attributes:
        parts: one buffer for each arena that has some of the parameters.
        is_change: whether the buffers have what ``give`` adds to the parameters.
    """

    def __init__(
        self, names: Sequence[str], arenas: Sequence[FlatArrays], allocate: Allocate = np.empty
    ) -> None:
        """``allocate`` returns memory for the buffers, whose ``lengths`` are known before."""
        self.parts: list[FragmentPart] = []
        for index, arena in enumerate(arenas):
            in_arena = sorted(arena.keys() & names, key=arena.layout.numbers.__getitem__)
            if in_arena:
                layout = Layout.of({name: arena[name] for name in in_arena})
                self.parts.append(FragmentPart(index, layout, allocate(layout.count, layout.dtype)))
        self.is_change = False
        self._is_in_place = False
        # The parameters at the start of the round, if the local steps since then are kept.
        self._before: list[Array] | None = None
        self._read: _Read | None = None
        self._write: _Write | None = None

    @classmethod
    def in_place(cls, arenas: Sequence[FlatArrays]) -> Fragment:
        """All parameters, with the arenas' memory as buffers; no step may run during a round."""
        fragment = cls((), ())
        for index, arena in enumerate(arenas):
            fragment.parts.append(FragmentPart(index, arena.layout, arena.flat))
        fragment._is_in_place = True
        return fragment

    @staticmethod
    def lengths(names: Sequence[str], arenas: Sequence[Arena]) -> list[tuple[int, np.dtype[Any]]]:
        """The number of elements and the dtype of the buffer for each arena that has some."""
        lengths = []
        for arena in arenas:
            sizes = [arena[name].size for name in names if name in arena]
            if sizes:
                lengths.append((sum(sizes), arena.dtype))
        return lengths

    @property
    def names(self) -> list[str]:
        """The names of its parameters."""
        return [name for part in self.parts for name in part.names]

    def places(self) -> Places:
        """For every part, the arena's number, and the name and place of each parameter."""
        return [
            {(part.index, name): part.slice_of(name) for name in part.names} for part in self.parts
        ]

    def move(self, allocate: Allocate) -> None:
        """Copies the buffers to this memory, and uses that from now on."""
        moved = []
        for part in self.parts:
            flat = allocate(part.layout.count, part.dtype)
            flat[...] = part.flat
            moved.append(FragmentPart(part.index, part.layout, flat))
        self.parts = moved
        self._is_in_place = False
        self._write = None

    # From the parameters to the buffers

    def take(self, arenas: Sequence[FlatArrays], *, divides: bool = False) -> None:
        """Copies the parameters to the buffers."""
        self.start_take(arenas, divides=divides)
        self.finish_take()

    def start_take(
        self,
        arenas: Sequence[FlatArrays],
        *,
        keep_progress: bool = False,
        divides: bool = False,
        may_stay: bool = False,
    ) -> bool:
        """Starts ``take``; returns whether ``finish_take`` need not wait. Training may continue.

        Args:
            keep_progress: whether to save them, so that ``give`` keeps the local steps since then.
            divides: whether to copy only the parts that this rank holds; see ``can_divide``.
            may_stay: whether a device may keep them until ``give``, after which they are lost.
        """
        self.is_change = False
        self._before = None
        self._write = None
        for part in self.parts:
            part.is_divided = divides
            part.may_stay = may_stay
            part.residence = None
        started = [arenas[part.index].start_read(part) for part in self._parts_to_copy(arenas)]
        waits = [wait for wait in started if wait is not None]
        self._read = _Read(waits, keep_progress)
        return not waits

    def finish_take(self) -> None:
        """Waits until the buffers have the parameters; in any thread."""
        read = self._read
        if read is None:
            return
        self._read = None
        for wait in read.waits:
            wait()
        self._before = [part.flat.copy() for part in self.parts] if read.keeps_progress else None

    # From the buffers to the parameters

    def give(self, arenas: Sequence[FlatArrays], mixing: float = 0.0) -> None:
        """Copies the buffers to the parameters: ``buffer + mixing (parameters - buffer)``."""
        if self._write is None or self._write.arenas != tuple(arenas):
            self.start_give(arenas)
        assert self._write is not None
        finishes = self._write.finishes
        self._write = None
        self._before = None
        for finish in finishes:
            finish(mixing)
        for part in self.parts:
            part.residence = None

    def start_give(self, arenas: Sequence[FlatArrays]) -> None:
        """Starts the copies of the next ``give``, in any thread; buffers must then not change."""
        finishes = []
        for number, part in enumerate(self._parts_to_copy(arenas)):
            before = None if self._before is None else self._before[number]
            finishes.append(arenas[part.index].start_write(part, before, adds=self.is_change))
        self._write = _Write(tuple(arenas), finishes)

    def shift(self, arenas: Sequence[FlatArrays], befores: Sequence[Array]) -> None:
        """Adds the buffers minus ``befores`` to the parameters; may overwrite ``befores``.

        This keeps the local steps since then.
        """
        self._before = list(befores)
        self._write = None
        self.give(arenas)

    def _parts_to_copy(self, arenas: Sequence[FlatArrays]) -> list[FragmentPart]:
        """The parts, or none if they are the arenas' memory, which then has a device's values."""
        if self._is_in_place and all(part.flat is arenas[part.index].flat for part in self.parts):
            return []
        return self.parts

    # The state

    @property
    def content(self) -> dict[str, Any]:
        """Copies of the buffers, which can be restored."""
        content: dict[str, Any] = {
            "flats": [part.flat.copy() for part in self.parts],
            "before": None if self._before is None else [array.copy() for array in self._before],
        }
        if self.is_change:
            content["is change"] = True
        return content

    @content.setter
    def content(self, saved: Any) -> None:
        self._read = None
        self._write = None
        self.is_change = saved.get("is change", False)
        for array, part in zip(saved["flats"], self.parts, strict=True):
            if part.pinnable is not None:
                part.pinnable.wait_for_device()
            part.flat[...] = array
        before = saved["before"]
        self._before = None if before is None else [np.array(array) for array in before]

    def __getstate__(self) -> dict[str, Any]:
        return {**vars(self), "_read": None, "_write": None}
