"""``Kept``: arrays that an averager keeps for its parameters, such as outer momentum.

They are created when training begins. If a state is loaded before that, its values are used then.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from copy import deepcopy
from typing import Any, NamedTuple

import numpy as np

from localsgd.arrays.resizing import SavedStates, gathered
from localsgd.comm.changes import Change
from localsgd.comm.communicator import Array, Communicator
from localsgd.comm.dtypes import FLOATS
from localsgd.store.arrays import Arrays, Flat, Keep
from localsgd.store.entries import Required
from localsgd.store.lending import Lendable
from localsgd.store.owners import weakly
from localsgd.store.parameters import Parameter, Places

# The state of arrays that start from the workers' mean.
ANEW = "anew"
# The arrays of every buffer, by name.
type ByName = Sequence[Mapping[str, Array]]


class Form(NamedTuple):
    """Converts the number of rounds and the arrays to a part of a state, and back."""

    written: Callable[[int, ByName], Any]
    read: Callable[[Any], tuple[int, ByName]]


_OF_POINT = ("rounds", "_version", "_declared", "_layouts", "_now", "_next", "_loaded")
_PLAIN = Form(lambda rounds, arrays: list(arrays), lambda saved: (0, saved))


class Group(NamedTuple):
    """Buffers of parameters, with the arrays that are kept for them, by purpose."""

    buffers: Sequence[Flat]
    places: Places
    kept: Mapping[str, Kept]


class Point(NamedTuple):
    """A moment to which a ``Kept`` can return.

    Attributes:
        attributes: its attributes, by name.
        values: copies of the arrays; None if there are none, or rounds write to a second copy.
    """

    attributes: Mapping[str, Any]
    values: ByName | None


class Kept:
    """Arrays by name for every buffer of parameters.

    Attributes:
        rounds: the number of rounds that have changed them, equal on all ranks.
        may_fail: whether workers may be lost, so that a round must not overwrite the current
            arrays.
        in_background: whether rounds write them while training continues.
    """

    missing = Required
    in_background = False

    def __init__(
        self,
        comm: Communicator,
        keeps: Callable[[], Mapping[str, Keep]] = dict,
        form: Form = _PLAIN,
        *,
        missing_elsewhere: Any = Required,
    ) -> None:
        """
        Args:
            keeps: returns the descriptions of the arrays, by name; by default there are none.
            form: the format of the arrays in a state.
            missing_elsewhere: the value to use if a state of another layout of ranks has no arrays.
        """
        self.missing_elsewhere = missing_elsewhere
        self.rounds, self.may_fail = 0, False
        # How often a round has changed the arrays.
        self._version = 0
        self._comm, self._keeps, self._form = comm, weakly(keeps), form
        # The descriptions and the buffers for which the arrays were created.
        self._declared = keeps()
        self._layouts: list[tuple[tuple[str, ...], int, np.dtype[Any]]] = []
        self._now: Arrays | None = None
        self._next: Arrays | None = None
        # The arrays of the former group, until the change of the group is complete.
        self._before: tuple[Arrays | None, Arrays | None] | None = None
        self._loaded: Any = None

    @property
    def arrays(self) -> list[dict[str, Array]]:
        """The arrays of every buffer; none before training begins."""
        return [] if self._now is None else self._now.of

    @property
    def is_needed(self) -> bool:
        """Whether anything is kept."""
        return bool(self._declared)

    @property
    def is_loaded(self) -> bool:
        """Whether a loaded state waits for training to begin."""
        return self._loaded is not None

    @property
    def starts_from_mean(self) -> bool:
        """Whether ``begin`` will create the arrays from the mean of the workers."""
        return isinstance(self._loaded, str)

    @property
    def begun(self) -> bool:
        """Whether the arrays exist, or none are needed."""
        return self._now is not None or not self._declared

    def require_begun(self) -> None:
        """Raises ValueError if they do not exist yet."""
        if not self.begun:
            raise ValueError("begin(params) must be called before the first local step, got none")

    def begin(self, buffers: Sequence[Flat]) -> None:
        """Creates the arrays, with the loaded values if there are any. Collective.

        Raises:
            ValueError: if these do not fit; no arrays are created then.
            MemoryError: on every rank, if a host has too little memory.
        """
        self._declared = self._keeps()
        self._layouts = _layouts(buffers)
        if not self._declared:
            return
        loaded, rounds = self._loaded, 0
        made = Arrays.made(self._declared, buffers, self._comm, of_mean=self.starts_from_mean)
        if loaded is not None and not self.starts_from_mean:
            rounds, arrays = self._form.read(loaded)
            made.check(arrays)
            made.take(arrays)
        self._now, self._next, self._loaded, self.rounds = made, None, None, rounds
        self.make_room()

    def require_fit(self, buffers: Sequence[Flat]) -> None:
        """Raises ValueError on all ranks if one has loaded parts that do not fit. Collective."""
        if not self._declared or not self.is_loaded or self.starts_from_mean:
            return
        made = Arrays.made(self._declared, buffers, self._comm, of_mean=False)
        problem = ""
        try:
            made.check(self._form.read(self._loaded)[1])
        except ValueError as error:
            problem = str(error)
        problems = self._comm.collect_ranks(problem, label="the loaded arrays")
        if any(problems):
            raise ValueError(problem or max(problems))

    def begin_alone(self, buffers: Sequence[Flat]) -> None:
        """Creates the arrays of a joining worker again, which then gets their values."""
        self._layouts, self._next = _layouts(buffers), None
        if self._declared:
            self._now = Arrays.made(self._declared, buffers, self._comm, of_mean=False)

    def require_same(self, buffers: Sequence[Flat]) -> None:
        """Raises ValueError if training has not begun, or began with other parameters."""
        self.require_begun()
        if self._declared and self._layouts != _layouts(buffers):
            raise ValueError(
                "params must be those with which training began, got others: call "
                "continue_with(params) before the first local step with them"
            )

    def set(self, name: str, buffers: Sequence[Flat]) -> None:
        """Sets an array to the parameters, in the copy to which a round writes."""
        place = self._declared[name].place
        for arrays, buffer in zip(self.next_arrays, buffers, strict=True):
            values = buffer.flat if place is None else place.of(buffer.flat, self._comm)
            arrays[name][...] = values

    def whole(self, index: int, name: str, near: Communicator | None = None) -> Array:
        """The whole array of buffer number ``index``. Collective if ranks store parts of it.

        Args:
            near: the ranks of this host, for arrays that each host has for itself.
        """
        array, place = self.arrays[index][name], self._declared[name].place
        if place is None:
            return array
        count = self._layouts[index][1]
        parts, values = place.known(count, [(self._comm, array)], array[:0])
        group = near if place.on_host and near else self._comm
        return gathered(parts, values, count, group)[0]

    # Parameters that are added, removed or replaced

    def leave(self, places: Places, left: dict[Any, Any]) -> None:
        """Removes the arrays, and saves their values in ``left``, for ``carry``. Collective.

        Args:
            left: gets the number of rounds, and the values by array and parameter.
        """
        if self.arrays:
            left["rounds"] = max(self.rounds, left.get("rounds", 0))
        with self._near() as near:
            for index, arrays in enumerate(self.arrays):
                for name in arrays:
                    whole = self.whole(index, name, near)
                    if not whole.shape:
                        left[name] = whole
                    elif whole.size == self._layouts[index][1]:
                        left.update({(name, key): whole[p] for key, p in places[index].items()})
        self.clear()

    def clear(self) -> None:
        """Removes the arrays; the next ``begin`` creates them from the mean of the workers."""
        self._now = self._next = None
        self._loaded = ANEW if self._declared else None

    def carry(
        self, places: Places, origins: Mapping[Parameter, Parameter], left: Mapping[Any, Any]
    ) -> None:
        """Copies the values of parameters that existed before. Collective.

        Args:
            origins: from ``Parameters.origins``.
            left: from ``leave``, for all former buffers.
        """
        if not self.arrays or "rounds" not in left:
            return
        self.rounds = left["rounds"]
        with self._near() as near:
            for index, arrays in enumerate(self.arrays):
                for name, array in arrays.items():
                    whole, place = self.whole(index, name, near), self._declared[name].place
                    if not whole.shape:
                        whole[...] = left.get(name, whole)
                    elif whole.size == self._layouts[index][1]:
                        for key, here in places[index].items():
                            whole[here] = left.get((name, origins.get(key)), whole[here])
                    if place is not None:
                        array[...] = place.of(whole, self._comm)

    # Workers that are lost or join

    def clear_own(self) -> None:
        """Sets arrays to zero that a joining worker must not take over from another."""
        for name, keep in self._declared.items():
            for arrays in self.arrays if not keep.copied else ():
                arrays[name][...] = 0

    def regroup(self, buffers: Sequence[Flat], change: Change) -> None:
        """Divides arrays that are stored in parts among the current ranks. Collective.

        If it is called again before ``settle_regrouping``, it starts again from the former arrays.

        Args:
            buffers: the parameters, as before the round that failed.
            change: how the group changed.
        """
        comm, keeps = self._comm, self._keeps()
        has_none = not self.begun and self._before is None
        if has_none or any(keep.place is None for keep in keeps.values()):
            self.make_room()
            return
        self._before = self._before or (self._now, self._next)
        self._declared, self._now, self._next = keeps, None, None
        self._layouts = _layouts(buffers)
        if not keeps:
            return
        former = dict[int, Arrays]()
        now, later = self._before
        if now is not None and comm.rank < len(change.numbers):
            former[change.numbers[comm.rank]] = now
            for rank in change.lost:
                for arrays in (now, later):
                    if arrays is not None and arrays.read_by(change, rank, self._version):
                        former[rank] = arrays
        self.rounds, self._version = max(comm.collect([self.rounds, self._version]))
        made = Arrays.made(keeps, buffers, comm, of_mean=False)
        with self._near() as near:
            made.take_parts(keeps, buffers, former, change, comm, near)
        self._now = made
        self.make_room()

    def settle_regrouping(self) -> None:
        """Completes the change of the group, and frees the former arrays."""
        self._before = None

    # Rounds that may fail or be canceled

    def make_room(self) -> None:
        """Allocates a second copy of the arrays, if rounds may fail. Collective.

        A round writes to it, so the current arrays do not change until ``turn``. Whole arrays need
        it only for rounds in the background; otherwise ``point`` copies them.
        """
        if not self.may_fail or self._now is None or self._next is not None:
            return
        if all(keep.place is not None for keep in self._declared.values()):
            self._now, self._next = self._now.shared(self._comm), self._now.shared(self._comm)
        elif self.in_background:
            self._next = deepcopy(self._now)
        self._now.mark[0] = self._version + 1

    @property
    def next_arrays(self) -> list[dict[str, Array]]:
        """The arrays to which a round writes: the second copy, if there is one."""
        return self.arrays if self._next is None else self._next.of

    def lendable_arrays(self) -> list[dict[str, Array]]:
        """``next_arrays``, which a device may then keep between rounds."""
        arrays = self.next_arrays
        arrays[:] = [of if isinstance(of, Lendable) else Lendable(of) for of in arrays]
        return arrays

    def open(self) -> None:
        """Copies the current arrays to those to which a round writes."""
        if self._now is not None:
            self._now.allocate_pages()
        if self._now is not None and self._next is not None:
            self._next.mark[0] = 0
            self._next.take(self._now.of)

    def close(self) -> None:
        """Records that the round has written everything."""
        if self._next is not None:
            self._next.mark[0] = self._version + 2

    def turn(self) -> None:
        """Makes the arrays that a round has written to the second copy the current ones."""
        if self._next is not None and self._next.mark[0] == self._version + 2:
            self._now, self._next = self._next, self._now
            self._version += 1

    @property
    def point(self) -> Point:
        """Setting this value again undoes a round, ``begin``, ``leave`` or ``clear``."""
        is_overwritten = self._now is not None and self._next is None
        attributes = {name: getattr(self, name) for name in _OF_POINT}
        return Point(attributes, self._copies() if is_overwritten else None)

    @point.setter
    def point(self, point: Point) -> None:
        vars(self).update(point.attributes)
        if self._now is not None and point.values is not None:
            self._now.take(point.values)

    # States

    def state_dict(self) -> Any:
        """Copies of the arrays."""
        if self._now is None:
            return self._loaded
        return self._form.written(self.rounds, self._copies())

    def _copies(self) -> ByName:
        return [{name: array.copy() for name, array in of.items()} for of in self.arrays]

    def check_state_dict(self, name: str, saved: Any) -> None:
        """Raises ValueError if ``load_state_dict`` would, and changes nothing."""
        if self._now is None or saved is None or isinstance(saved, str):
            return
        try:
            _, arrays = self._form.read(saved)
        except (KeyError, TypeError) as error:
            raise ValueError(f"a saved {name!r} must have {error}, got {saved!r}") from error
        self._now.check(arrays)

    def load_state_dict(self, saved: Any) -> None:
        """Loads a state; arrays that do not exist yet get its values when training begins."""
        if saved is None or self._now is None:
            self._now, self._next, self._loaded = None, None, saved
        elif not isinstance(saved, str):
            self.rounds, arrays = self._form.read(saved)
            self._now.take(arrays)
            # No copy from before the load may pass for these values, or for the next round's.
            self._version += 2
            self._now.mark[0] = self._version + 1

    def resized_state(self, saved: SavedStates) -> Any:
        """The state for this rank, from one of a group with another size or layout. Collective.

        Arrays that are stored in parts are divided again, with the same values. For others, the
        mean is used. If parts are lost, the arrays start again.
        """
        if saved.own is None or isinstance(saved.own, str):
            return saved.own
        keeps, form = self._keeps(), self._form
        if saved.is_partial and any(keep.place is not None for keep in keeps.values()):
            return None
        read = saved.converted(form.read)

        def found(index: int, name: str, own: Array) -> Array:
            keep, of = keeps.get(name, Keep()), read.at(1, index)
            if keep.place is not None:
                return keep.place.resized(of.at(name))
            if own.dtype not in FLOATS:
                return own
            return of.at(name if saved.same_size else keep.mean_of or name).mean()

        rounds, arrays = read.own
        return form.written(
            rounds,
            [{n: found(i, n, own) for n, own in of.items()} for i, of in enumerate(arrays)],
        )

    @contextmanager
    def _near(self) -> Iterator[Communicator | None]:
        """The ranks of this host, if each host has its own arrays. Collective."""
        comm = self._comm
        if not any(keep.place and keep.place.on_host for keep in self._declared.values()):
            yield None
            return
        near = comm.split(comm.topology.host_of[comm.rank])
        try:
            yield near
        finally:
            near.close()


def all_begun(*parts: Kept) -> bool:
    """Whether all have ``begun``, in one call, since each step asks."""
    for kept in parts:  # noqa: SIM110
        if kept._now is None and kept._declared:
            return False
    return True


def _layouts(buffers: Sequence[Flat]) -> list[tuple[tuple[str, ...], int, np.dtype[Any]]]:
    return [(buffer.names, buffer.layout.count, buffer.dtype) for buffer in buffers]
