"""``Arena``: a model's parameters as named views of one flat buffer.

The communicator provides the buffer, so workers average it in place. It never moves: views stay
valid during the whole training.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import lru_cache
from itertools import groupby
from typing import Any, Literal, NoReturn, Protocol
from weakref import ref

import numpy as np
from numpy.typing import ArrayLike, DTypeLike

from localsgd.arrays.layout import Layout, check_parameters
from localsgd.arrays.pinnable import Pinnable
from localsgd.arrays.trees import ArrayTree, leaves
from localsgd.checks import (
    agreed,
    as_plain,
    difference_of,
    digest_of,
    lines_of_values,
    make_equal,
    workers_of,
)
from localsgd.comm.communicator import Array, Communicator, address_of
from localsgd.comm.dtypes import not_finite
from localsgd.comm.errors import MismatchError
from localsgd.comm.groups.conversion import CommLike
from localsgd.comm.machine.cores import elementwise
from localsgd.comm.reduction.fused import add

type Arenas = Arena | Sequence[Arena]


class Residence(Protocol):
    """Where the values of a buffer are while nothing uses it, such as JAX's device."""

    def fetch(self, names: Sequence[str], *, to_change: bool) -> None:
        """Copies these values to the buffer, unless it has them; changes there are copied back."""


class ArenaResidence(Residence, Protocol):
    """That of an arena."""

    def sampler(self, places: Mapping[str, Array]) -> Callable[[], Array]:
        """As ``Arena.sampler``, without copying other values."""


class NamedViews(Mapping[str, Array]):
    """Named views of fixed shape and dtype; ``arrays["w"] = values`` copies into them.

    An object is equal only to itself, because it stands for its memory.

    Attributes:
        owners: the workers whose model these arrays belong to, if that is known.
    """

    owners: Communicator | None = None

    def __init__(self, views: Mapping[str, Array]) -> None:
        self._views = views

    def __getitem__(self, name: str) -> Array:
        return self._views[name]

    def __setitem__(self, name: str, values: ArrayLike) -> None:
        if name not in self._views:
            raise KeyError(f"no array can be added later, got {name!r}: pass it at creation")
        view = self[name]
        given = np.asarray(values)
        if given is view:
            return
        self._check_fits(name, given)
        view[...] = given

    def __contains__(self, name: object) -> bool:
        return name in self._views

    def __iter__(self) -> Iterator[str]:
        return iter(self._views)

    def __len__(self) -> int:
        return len(self._views)

    def __eq__(self, other: object) -> bool:
        return self is other

    def __hash__(self) -> int:
        return id(self)

    def __reduce__(self) -> NoReturn:
        # A copy would have its own memory, which is not averaged.
        raise TypeError(
            f"{type(self).__name__} cannot be copied or pickled, since workers average its memory; "
            "copy the values instead: arrays.copy() is a dict of them"
        )

    def copy(self) -> dict[str, Array]:
        """A dict with a copy of each array, to keep or to save."""
        return {name: array.copy() for name, array in self.items()}

    def __array__(self, dtype: DTypeLike | None = None, copy: bool | None = None) -> Array:
        """Lets ``np.save`` store it like a dict; numpy would take it for a list of its names."""
        return np.array(self.copy(), dtype)

    def _check_fits(self, name: str, given: Array) -> None:
        """Raises unless the values can be copied into the view of this name."""
        view, words = self._views[name], self._called(name)
        if given.shape != view.shape:
            raise ValueError(f"{words} must have shape {view.shape}, got {given.shape}")
        kind = view.dtype.kind
        if kind in "biu":
            fits = given.dtype.kind in ("b" if kind == "b" else "iu")
        else:
            fits = np.can_cast(given.dtype, complex if kind == "c" else float, "same_kind")
        if not fits:
            numbers = {"b": "booleans", "i": "integers", "u": "integers", "c": "numbers"}
            wanted = numbers.get(kind, "real numbers")
            raise TypeError(f"{words} must be given {wanted}, got {given.dtype}")

    def _called(self, name: str) -> str:
        """The name of this array in messages."""
        return repr(name)


class FlatArrays(NamedViews):
    """Named arrays that are shaped views of one flat buffer.

    ``arrays["w"] = values`` copies into the view; names and shapes are fixed.

    Attributes:
        is_divided: for a fragment's buffer, whether it has only the parts that this rank holds.
        pinnable: for a fragment's buffer, the memory to pin; None leaves it unpinned.
        may_stay: for a fragment's buffer, whether ``start_read`` may leave its values on a device,
            which then is its residence.
        residence: has the values between their uses; None if they are always in the buffer.
    """

    is_divided = False
    may_stay = False
    pinnable: Pinnable | None = None
    residence: Residence | None = None

    def __init__(self, layout: Layout, flat: Array) -> None:
        super().__init__(layout.views(flat))
        self._layout = layout
        self._flat = flat

    def __getitem__(self, name: str) -> Array:
        view = self._views[name]
        if self.residence is not None:
            self.residence.fetch((name,), to_change=True)
        return view

    @property
    def flat(self) -> Array:
        """The whole buffer, shape ``(count,)``. It has the views' memory; assigning copies."""
        if self.residence is not None:
            self.residence.fetch(self.names, to_change=True)
        return self._flat

    @flat.setter
    def flat(self, values: ArrayLike) -> None:
        NamedViews({"flat": self.flat})["flat"] = values

    @property
    def address(self) -> int:
        """That of the buffer; unlike ``flat``, it fetches no values from a device."""
        return address_of(self._flat)

    @property
    def layout(self) -> Layout:
        """Names, shapes and dtype."""
        return self._layout

    @property
    def names(self) -> tuple[str, ...]:
        """The names, in the order of the buffer."""
        return self._layout.names

    @property
    def dtype(self) -> np.dtype[Any]:
        """The dtype of the buffer and of every view."""
        return self._layout.dtype

    def slice_of(self, name: str) -> slice:
        """The part of ``flat`` that contains this parameter."""
        return self._layout.parts[name]

    def read(self) -> Array:
        """``flat`` for a caller that will not change it, so that nothing goes back to a device."""
        return self.flat if self.residence is None else self._flat_with(self.names, to_change=False)

    def _flat_with(self, names: Sequence[str], *, to_change: bool) -> Array:
        """The whole buffer, in which only these names need have their current values."""
        if self.residence is None:
            return self.flat if to_change else self.read()
        self.residence.fetch(names, to_change=to_change)
        return self._flat

    def not_finite(self) -> tuple[int, int]:
        """How many values are NaN or infinite, and the position of the first in ``flat``."""
        return not_finite(self.read())

    def start_read(self, into: FlatArrays) -> Callable[[], None] | None:
        """Starts copying the current values of some names; training may continue at once.

        Returns:
            A function for any thread, after which ``into`` has the values; None if it has them now.
        """
        flat = self._flat_with(into.names, to_change=False)
        for name, place in into.layout.parts.items():
            elementwise(np.copyto, into.flat[place], flat[self.slice_of(name)])
        return None

    def start_write(
        self, values: FlatArrays, before: Array | None, *, adds: bool = False
    ) -> Callable[[float], None]:
        """Starts copying new values of some names, which must stay as they are; in any thread.

        Args:
            before: shaped like ``values.flat``; may be overwritten when the values are applied.
            adds: whether the values are changes, as if ``before`` were zero.

        Returns:
            A function of ``mixing`` for the thread that trains, which sets these arrays to ``values
            + mixing (arrays - values)``; with ``before``, to ``arrays + (1 - mixing) (values -
            before)``.
        """

        def apply(mixing: float) -> None:
            flat = self._flat_with(values.names, to_change=True)
            given = values.flat
            if before is not None:
                elementwise(np.subtract, given, before, before)
                given = before
            for name, place in values.layout.parts.items():
                own, new = flat[self.slice_of(name)], given[place]
                if adds or before is not None:
                    add(own, new * own.dtype.type(1 - mixing) if mixing else new)
                elif mixing:
                    own -= new
                    own *= own.dtype.type(mixing)
                    own += new
                else:
                    elementwise(np.copyto, own, new)

        return apply

    def __repr__(self) -> str:
        shapes = ", ".join(
            f"{name}{list(shape)}"
            for name, shape in zip(self.names[:6], self._layout.shapes, strict=False)
        )
        more = f", and {len(self) - 6} more" if len(self) > 6 else ""
        count = f"{self._layout.count:,} elements of {self.dtype.name}"
        return f"{type(self).__name__}({shapes}{more}: {count}{self._where()})"

    def _where(self) -> str:
        return ""


class Arena(FlatArrays):
    """A model's parameters, which work like a dict of numpy arrays.

    All have one dtype. For a model with several dtypes, make an arena for each. Workers average the
    parameters in place.

    Assigning to a name copies into its view, so after ``w = arena["w"]``, write ``w[:] = 0``.
    ``copy()`` returns a dict of copies; an arena cannot be pickled.

    To freeze parameters, remove their names from the optimizer's ``param_groups`` on all workers
    after the same step. Rounds still include arrays that no optimizer has ever listed, so put those
    that never train into another arena.

    >>> import numpy as np
    >>> arena = Arena({"w": np.ones((2, 3)), "b": np.zeros(3)})
    >>> arena
    Arena(w[2, 3], b[3]: 9 elements of float64, rank 0 of 1)
    >>> arena.grad["b"] += 1.0
    >>> arena.grad.flat
    array([0., 0., 0., 0., 0., 0., 1., 1., 1.])

    Attributes:
        trainers: the optimizer that trains each parameter, for ``localsgd.optim``.
        has_memory: False if the values are elsewhere, and only ``read`` and fragments reach them.
        checks_start: whether ``begin`` compares the workers even if the values are no numpy arrays.
    """

    has_memory = True
    checks_start = False
    residence: ArenaResidence | None = None

    def can_divide(self) -> bool:
        """Whether a host's ranks have equal values, of which each can read and write a part."""
        return False

    def digest(self) -> str:
        """A text that is equal for equal values."""
        return digest_of(self.read())

    def sampled(self, count: int) -> dict[str, Array]:
        """Evenly spaced values of each parameter that has any; at most ``count`` of each."""
        wholes = {name: self.read()[self.slice_of(name)] for name in self.names}
        return {name: it[:: -(-it.size // count)] for name, it in wholes.items() if it.size}

    def sampler(self, places: Mapping[str, Array]) -> Callable[[], Array]:
        """A function that returns a row for each name: its current values at these flat indices."""
        if self.residence is not None:
            return self.residence.sampler(places)
        indices = np.stack([self.slice_of(name).start + row for name, row in places.items()])
        return lambda: self.read().take(indices)

    def free_device_bytes(self) -> float | None:
        """The memory that training leaves on the parameters' accelerator; None without one."""
        return None

    def local_device_bytes(self) -> int:
        """By how much local steps raise the need for that memory, without their rounds."""
        return 0

    def __init__(
        self,
        params: ArrayTree,
        comm: CommLike | None = None,
        *,
        start: Literal["broadcast", "check", "keep"] = "broadcast",
        grad: bool = True,
    ) -> None:
        """Copies ``params`` and gives all ranks the same values. Collective.

        Args:
            params: the names and initial values, of dtype float16, bfloat16, float32 or float64.
                They are copied, so the model must use the arena's arrays afterwards. A single
                array gets the name "0", those of a list "0", "1" and so on, and nested ones names
                such as "layer.w".
            comm: the workers that train this model; None means ``localsgd.world()``.
            start: "broadcast" gives all ranks the values of rank 0. "check" raises an error unless
                the values are equal, bit for bit. "keep" leaves each rank its own values.
            grad: whether to create a buffer for gradients; ``add_grad`` creates it later.

        Raises:
            TypeError, ValueError: if this rank's ``params`` are invalid (``check_parameters``).
            MismatchError: on every rank, if another rank's are invalid, or if names, order, shapes,
                dtypes or, with "check", values differ. It names the first difference and the ranks.
            MemoryError: on every rank, if a host has too little memory.
        """
        self._comm = self.owners = workers_of(comm)

        arrays: dict[str, Array] = {}

        def prepare() -> Layout:
            arrays.update(leaves(params))
            check_parameters(arrays)
            if start not in ("broadcast", "check", "keep"):
                raise ValueError(f"start must be 'broadcast', 'check' or 'keep', got {start!r}")
            return Layout.of(arrays)

        layout = agreed(
            self._comm, "parameters", prepare, lambda made: [*made.lines(), f"start={start!r}"]
        )
        super().__init__(layout, self._comm.allocate(layout.count, layout.dtype))
        self._grad: FlatArrays | None = None
        self.trainers: dict[str, ref[Any]] = {}
        if grad:
            self.add_grad()
        for name, view in self.items():
            view[...] = arrays[name]
        if start == "broadcast":
            make_equal(self._comm, self.flat)
        elif start == "check":
            _check_equal(self._comm, self)

    @property
    def comm(self) -> Communicator:
        """The workers that train this model."""
        return self._comm

    @property
    def grad(self) -> FlatArrays:
        """The gradients, with the same names and shapes as the parameters, initially zero.

        Assigning copies from arrays in the structure of the parameters, or from one flat vector.
        """
        if self._grad is None:
            raise ValueError("an Arena has gradients only with grad=True or after add_grad()")
        return self._grad

    @grad.setter
    def grad(self, values: ArrayTree) -> None:
        grad = self.grad
        if isinstance(values, np.ndarray) and values.ndim == 1:
            grad.flat = values
            return
        given = leaves(values)
        if (
            not isinstance(values, Mapping)
            and given.keys() != set(grad)
            and len(given) == len(grad)
        ):
            given = dict(zip(grad, given.values(), strict=True))
        if given.keys() != set(grad):
            raise ValueError(f"grad must have an array for each of {list(grad)}, got {list(given)}")
        for name, array in given.items():
            grad._check_fits(name, np.asarray(array))
        for name, array in given.items():
            grad[name] = array

    def add_grad(self) -> None:
        """Creates the buffer for gradients if there is none. Collective."""
        if self._grad is None:
            made = self._comm.allocate(self._layout.count, self._layout.dtype)
            self._grad = FlatArrays(self._layout, made)
            self._grad.owners = self._comm

    def section(self, names: Sequence[str]) -> Arena:
        """A separate arena for consecutive parameters, on the same memory. Not collective.

        Raises:
            ValueError: unless ``names`` are consecutive in this arena.
        """
        names = as_plain(names)
        first = self._layout.numbers.get(names[0], 0) if names else 0
        if not names or self.names[first : first + len(names)] != tuple(names):
            raise ValueError(f"names must be consecutive in the arena, got {list(names)}")
        layout = Layout(
            tuple(names), self._layout.shapes[first : first + len(names)], self._layout.dtype
        )
        place = slice(self.slice_of(names[0]).start, self.slice_of(names[-1]).stop)
        part = Arena.__new__(Arena)
        FlatArrays.__init__(part, layout, self.flat[place])
        part._comm, part.trainers = self._comm, {}
        part._grad = None if self._grad is None else FlatArrays(layout, self._grad.flat[place])
        part.owners = self._comm
        part.residence = self.residence
        if part._grad is not None:
            part._grad.owners = self._comm
            part._grad.residence = self.grad.residence
        return part

    def subset(self, names: Iterable[str]) -> Subset:
        """Some of the parameters, for a parameter group, in the given order.

        Raises:
            ValueError: if a name is not in the arena or is given twice.
        """
        names = as_plain(names)
        given = [names] if isinstance(names, str) else list(names)
        for name in given:
            if name not in self._views:
                raise ValueError(f"names must be parameters of the arena, got {name!r}")
        if len(set(given)) < len(given):
            raise ValueError(f"names must be distinct, got {given}")
        if not isinstance(names, Sequence):
            given.sort(key=self._layout.numbers.__getitem__)
        return Subset(self, tuple(given))

    def _where(self) -> str:
        return f", rank {self._comm.rank} of {self._comm.size}"


@dataclass(frozen=True)
class Subset:
    """Some parameters of an arena.

    Attributes:
        arena: the arena.
        names: the parameters.
    """

    arena: Arena
    names: tuple[str, ...]


@lru_cache
def _is_sequence(kind: type) -> bool:
    return issubclass(kind, Sequence)


def are_arenas(params: Any) -> bool:
    """Whether these are an arena or a sequence of arenas, and not a program's own arrays."""
    # Each step asks this, and ``isinstance`` with an abstract class is a call of Python code.
    kind: Any = type(params)
    if kind is not list and kind is not tuple and not _is_sequence(kind):
        return Arena in kind.__mro__
    for entry in params:
        if type(entry) is np.ndarray or Arena not in type(entry).__mro__:
            return False
    return True


def as_arenas(params: Any) -> tuple[Arena, ...]:
    """The arenas of one model."""
    if Arena in type(params).__mro__:
        return (params,)
    if not are_arenas(params):
        raise TypeError(
            f"params must be an Arena or a sequence of Arenas, got a {type(params).__name__}: "
            "make an Arena, which copies the arrays, and train its arrays instead; or use "
            "PeriodicModelAverager, which takes plain arrays"
        )
    if not params:
        raise ValueError("params must hold at least one Arena, got an empty sequence")
    return tuple(params)


def without(arenas: Sequence[Arena], names: Collection[str]) -> tuple[Arena, ...]:
    """The same memory without these parameters: whole arenas, or sections of them."""
    found, left_out = list[Arena](), set(names)
    for arena in arenas:
        if left_out.isdisjoint(arena.names):
            found.append(arena)
        else:
            runs = groupby(arena.names, left_out.__contains__)
            found.extend(arena.section([*run]) for is_left_out, run in runs if not is_left_out)
    return tuple(found)


def _check_equal(comm: Communicator, arena: Arena) -> None:
    difference = difference_of(comm, lines_of_values("parameter", arena))
    if difference is not None:
        raise MismatchError(
            f"with start='check' all ranks must start from equal values, got {difference}"
        )
