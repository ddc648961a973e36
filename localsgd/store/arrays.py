"""The arrays that an averager keeps for its parameters, and the memory for them.

When a group has lost ranks or has new ones, arrays that are stored in parts are divided again. Each
rank gets its parts from the other ranks. The parts of a lost rank are read from its memory by
another rank of its host. If a whole host was lost, its parts start again: from the mean of the
parameters, or with zeros.
"""

from __future__ import annotations

import math
import mmap
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, Literal, Protocol

import numpy as np

from localsgd.arrays import Layout
from localsgd.arrays.resizing import gathered
from localsgd.comm.changes import Change
from localsgd.comm.communicator import Array, Communicator, address_of
from localsgd.comm.dtypes import work_dtype
from localsgd.comm.memory import inherited_bytes, use_huge_pages
from localsgd.store.places import Place, Rank, RankOf

_LINE_BYTES = 64
# Smaller arrays are not worth their own mapping.
_MAPPED_BYTES = 1 << 20


class Flat(Protocol):
    """Parameters in one buffer, as in an arena."""

    @property
    def names(self) -> tuple[str, ...]: ...

    @property
    def dtype(self) -> np.dtype[Any]: ...

    @property
    def layout(self) -> Layout: ...

    @property
    def flat(self) -> Array: ...

    def read(self) -> Array:
        """``flat``, which the caller will not change."""

    def not_finite(self) -> tuple[int, int]:
        """How many values are NaN or infinite, and the position of the first."""

    def slice_of(self, name: str) -> slice:
        """The slice of ``flat`` with a parameter."""


type Start = Literal["values", "zeros"] | Callable[[Any], Array]


@dataclass(frozen=True)
class Keep:
    """Declares an array that an averager keeps for every arena, by default with its shape.

    Attributes:
        start: how new parameters start: with "zeros", with their own "values", or with the result
            of a function of the arena, as in ``lambda arena: np.full(arena.flat.size, 0.1)``. An
            array of another length starts again when parameters are added or removed.
        place: the parts that each rank stores; None: every worker has the whole array.
        wide: whether it has the dtype used for arithmetic, float32 for half precision, instead of
            that of the parameters.
        copied: whether a joining worker gets another worker's array; otherwise it starts with
            zeros.
        mean_of: the array whose mean over all saved ranks this one starts from, if a job resumes
            with another number of ranks; by default itself.
    """

    start: Start = "zeros"
    place: Place | None = None
    wide: bool = True
    copied: bool = True
    mean_of: str = ""

    def first(self, buffer: Flat, values: Array) -> Array:
        """The initial array; may be ``values`` itself."""
        if callable(self.start):
            return self.start(buffer)
        dtype = work_dtype(buffer.dtype) if self.wide else buffer.dtype
        if self.start == "values":
            return values.astype(dtype, copy=False)
        return np.zeros(values.size, dtype)


@dataclass
class Arrays:
    """Arrays by name for every buffer.

    Attributes:
        of: the arrays of this rank.
        memory: the memory of ``shared`` arrays, which the ranks of this host can read; equally long
            on all ranks. Empty for others.
        mark: the version of shared arrays, plus 1, shape ``(1,)``; 0 while they are written.
        has_pages: whether ``allocate_pages`` has run.
    """

    of: list[dict[str, Array]] = field(default_factory=list)
    memory: list[dict[str, Array]] = field(default_factory=list)
    mark: Array = field(default_factory=lambda: np.zeros(1, np.int64))
    has_pages: bool = False

    @staticmethod
    def made(
        keeps: Mapping[str, Keep], buffers: Sequence[Flat], comm: Communicator, *, of_mean: bool
    ) -> Arrays:
        """Creates the initial arrays.

        Args:
            of_mean: whether workers may differ, so that arrays start from their mean. Collective
                then.
        """
        made = Arrays()
        # A single worker may continue its training in a forked process, which needs a copy.
        allocate = np.zeros if comm.size == 1 else zeros_without_forked_copy
        for buffer in buffers:
            values, arrays = mean_of(buffer, comm) if of_mean else buffer.flat, {}
            for name, keep in keeps.items():
                first = keep.first(buffer, values)
                shape = first.shape if keep.place is None else (keep.place.size(comm, first.size),)
                arrays[name] = allocate(math.prod(shape), first.dtype).reshape(shape)
                # Zeros take no memory until a round needs them.
                if keep.start == "zeros":
                    continue
                use_huge_pages(arrays[name])
                if keep.place is None:
                    arrays[name][...] = first
                else:
                    keep.place.of(first, comm, out=arrays[name])
            made.of.append(arrays)
        return made

    def allocate_pages(self) -> None:
        """Call it before a round writes the arrays; only the first call takes time."""
        if not self.has_pages:
            self.has_pages = True
            for arrays in self.of:
                for array in arrays.values():
                    use_huge_pages(array)

    def shared(self, comm: Communicator) -> Arrays:
        """Copies the arrays to memory that the ranks of this host can read. Collective."""
        sizes = np.array([array.size for arrays in self.of for array in arrays.values()], int)
        # Parts differ by a few elements, but all ranks must allocate the same size.
        comm.allreduce(sizes, "max")
        kinds = [array.dtype for arrays in self.of for array in arrays.values()]
        lengths = [*zip(sizes.tolist(), kinds, strict=True), (1, np.dtype(np.int64))]
        pool, rest = Pool(comm, lengths), iter(lengths)
        memory = [{name: pool.allocate(*next(rest)) for name in arrays} for arrays in self.of]
        own = [
            {name: memory[index][name][: array.size] for name, array in arrays.items()}
            for index, arrays in enumerate(self.of)
        ]
        made = Arrays(own, memory, pool.allocate(*next(rest)))
        made.take(self.of)
        return made

    def read_by(self, change: Change, rank: int, version: int) -> bool:
        """Whether this rank can read these arrays of a lost rank, and they have this version."""
        mark = change.memory_of(self.mark, rank) if self.memory else None
        return mark is not None and mark[0] == version + 1

    def take_parts(
        self,
        keeps: Mapping[str, Keep],
        buffers: Sequence[Flat],
        former: Mapping[int, Arrays],
        change: Change,
        comm: Communicator,
        near: Communicator | None,
    ) -> None:
        """Fills the arrays of the current group with the values of the former one. Collective.

        Args:
            buffers: the parameters, as before the round that failed.
            former: the former arrays that this rank has or can read, by the former rank.
            near: the ranks of this host, if some arrays are its own.
        """
        own = change.numbers[comm.rank] if comm.rank < len(change.numbers) else None
        for index, buffer in enumerate(buffers):
            count, mean = buffer.layout.count, None
            for name, keep in keeps.items():
                array, place = self.of[index][name], keep.place
                assert place is not None
                stored = list[tuple[Rank, Array]]()
                for rank, arrays in former.items():
                    values = arrays.of[index][name]
                    if rank != own:
                        found = change.memory_of(arrays.memory[index][name], rank)
                        assert found is not None
                        values = found
                    stored.append((RankOf(change.before, rank), values))
                parts, known = place.known(count, stored, array[:0])
                group = near if place.on_host and near is not None else comm
                whole, missing = gathered(parts, known, count, group)
                if missing and keep.start == "values":
                    mean = mean_of(buffer, comm) if mean is None else mean
                    for part in missing:
                        whole[part] = mean[part]
                array[...] = place.of(whole, comm)

    def take(self, saved: Sequence[Mapping[str, Any]]) -> None:
        """Copies saved values."""
        for mine, theirs in zip(self.of, saved, strict=True):
            for name, array in mine.items():
                array[...] = theirs[name]

    def check(self, saved: Sequence[Mapping[str, Any]]) -> None:
        """Raises ValueError unless ``take`` can copy these."""
        if len(saved) != len(self.of):
            raise ValueError(f"a saved state must have {len(self.of)} arenas, got {len(saved)}")
        for mine, theirs in zip(self.of, saved, strict=True):
            if set(mine) != set(theirs):
                raise ValueError(
                    f"a saved state must have the arrays {sorted(mine)}, got {sorted(theirs)}: it "
                    "was saved with another method or outer optimizer"
                )
            for name, array in mine.items():
                if np.shape(theirs[name]) != array.shape:
                    raise ValueError(
                        f"a saved {name!r} must have shape {array.shape}, got "
                        f"{np.shape(theirs[name])}: it was saved with another number of ranks or "
                        "hosts, or other parameters"
                    )


def zeros_without_forked_copy(count: int, dtype: np.dtype[Any]) -> Array:
    """Zeros of shape ``(count,)``, which a forked process shares instead of copying them.

    Otherwise each page that a round writes would exist twice while a loader's workers live.
    """
    if count * dtype.itemsize < _MAPPED_BYTES:
        return np.zeros(count, dtype)
    return inherited_bytes(count * dtype.itemsize).view(dtype)


def mean_of(buffer: Flat, comm: Communicator) -> Array:
    """The mean of a buffer over all workers, as a new array. Collective."""
    mean = buffer.flat.copy()
    comm.allreduce(mean, "mean", label="the initial mean")
    return mean


class Pool:
    """Shared memory for arrays of known lengths, freed when the last of them is gone.

    One collective allocates it, since each takes a latency.
    """

    def __init__(
        self, comm: Communicator | None, lengths: Iterable[tuple[int, np.dtype[Any]]]
    ) -> None:
        """Collective; ``lengths`` are the number of elements and the dtype of each array.

        Without ``comm`` other ranks cannot read it, and it takes only the pages that are written.
        """
        nbytes = self.nbytes(lengths)
        allocate = zeros_without_forked_copy if comm is None else comm.allocate
        self._memory = allocate(nbytes, np.dtype(np.uint8))
        self._free = self._memory

    def blocks_with(self, arrays: Iterable[Array]) -> list[Array]:
        """Views of its bytes that cover these arrays in it; no two of them share a page."""
        origin = address_of(self._memory)
        ranges = [(address_of(array) - origin, array.nbytes) for array in arrays if array.size]
        blocks: list[slice] = []
        for start, nbytes in sorted(ranges):
            stop = start + nbytes
            if blocks and start < blocks[-1].stop + mmap.PAGESIZE:
                last = blocks.pop()
                start = last.start
                stop = max(stop, last.stop)
            blocks.append(slice(start, stop))
        return [self._memory[block] for block in blocks]

    @staticmethod
    def nbytes(lengths: Iterable[tuple[int, np.dtype[Any]]]) -> int:
        """The size of a pool for these arrays."""
        return sum(_nbytes(*length) for length in lengths)

    def allocate(self, count: int, dtype: np.dtype[Any]) -> Array:
        """Returns the next of the arrays, zeroed, shape ``(count,)``."""
        nbytes = _nbytes(count, dtype)
        if nbytes > self._free.size:
            raise ValueError(f"the pool must have {nbytes} bytes left, got {self._free.size}")
        taken, self._free = self._free[:nbytes], self._free[nbytes:]
        return taken[: count * dtype.itemsize].view(dtype)


def _nbytes(count: int, dtype: np.dtype[Any]) -> int:
    return -(-count * dtype.itemsize // _LINE_BYTES) * _LINE_BYTES
