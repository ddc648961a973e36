"""The arithmetic of all reductions, and one rank's share of it on one host.

    mean = x_f - sum_i w_i (x_f - x_i) / W        f: the first with weight above 0,  W = sum_i w_i

It is computed in rank order, in float32 (float64 for float64), and rounded to the buffer's dtype,
after the update if there is one. If all inputs are equal, every difference is +0.0, so the result
has the bits of the input, including signed zeros; a sum that is divided afterwards would change
14 % of float32 elements with three ranks. The same function averages the ranks of a host, and then
the hosts; many hosts are taken in pairs (``pairs.py``).

Values of opposite sign near the dtype's maximum overflow, and equal infinities become NaN. If
results must be finite, each rank keeps its own values where they are not, so NaN and infinity stay
on the ranks that have them.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator, Sequence
from functools import cache, lru_cache, partial
from typing import Any, NamedTuple

import numpy as np

from .. import native
from ..chain import Chain
from ..codecs import Codec, Compression, check
from ..communicator import Array, Op, Update
from ..dtypes import (
    FLOATS,
    OPS,
    address_of,
    all_finite,
    is_power_of_two,
    require_buffer,
    work_dtype,
)
from ..errors import NotFiniteError, NoWeight
from ..topology import Atom, Topology, atoms
from .kernel_arguments import fit_kernels

# The most elements and bytes of a block, which fits the cache.
BLOCK, BLOCK_BYTES = 32_768, 256 << 10
_MEAN_BYTES = 128 << 10
_LINE_BYTES = 64
_FLAGS = bool | np.bool_
_FOLDS = {"sum": np.add, "min": np.minimum, "max": np.maximum}

# ``where(atom, chunk)`` is the position of a chunk in the memory of a host's ranks.
Where = Callable[[int, int], slice]


class Job(NamedTuple):
    """What a reduction does; fields that are not described are as in ``allreduce``.

    Attributes:
        op: how elements are combined; None to only distribute what the owners have.
        weights: the weight of each rank.
        spread: whether every rank gets the result, or only its owner.
    """

    op: Op | None
    weights: Sequence[float]
    weight: float | None = None
    codec: Codec | Compression | None = None
    update: Update | None = None
    mix: float = 0.0
    finite: bool = False
    label: str = ""
    spread: bool = True

    @property
    def is_relative(self) -> bool:
        """Whether a rank ends with the result minus its own values; see ``Compression``."""
        return getattr(self.codec, "is_relative", False)

    @property
    def is_divided(self) -> bool:
        """Whether a rank's values stand for those of its host; see ``Compression``."""
        return getattr(self.codec, "is_divided", False)

    def check(self, buffer: Array | Chain) -> None:
        """Raises TypeError or ValueError if an argument is invalid."""
        require_buffer("buffer", buffer.arrays[0] if isinstance(buffer, Chain) else buffer)
        op, weight, codec = self.op, self.weight, self.codec
        if codec is not None and not isinstance(codec, Compression):
            if not isinstance(codec, Codec):
                raise TypeError(f"codec must be a Codec such as FLOAT16, got {codec!r}")
            check(codec, buffer.dtype, buffer.size)
        if op is None:
            return
        if op not in OPS:
            raise ValueError(f"op must be one of {', '.join(OPS)}, got {op!r}")
        if op == "mean" and buffer.dtype.kind in "iu":
            raise TypeError(f"the mean needs a floating-point buffer, got {buffer.dtype.name}")
        if weight is not None and op != "mean":
            raise ValueError(f"weight can only be used with op='mean', got {op!r}")
        if weight is not None and not (math.isfinite(weight) and weight >= 0):
            raise ValueError(f"weight must be finite and at least 0, got {weight}")
        if not 0.0 <= self.mix <= 1.0:
            raise ValueError(f"mix must be in [0, 1], got {self.mix}")
        if self.mix and buffer.dtype not in FLOATS:
            # Differences of integers overflow.
            raise TypeError(f"mix needs a floating-point buffer, got {buffer.dtype.name}")
        if not isinstance(self.finite, _FLAGS):
            raise TypeError(f"finite must be True or False, got {self.finite!r}")
        if self.finite and op != "mean":
            raise ValueError(f"finite can only be used with op='mean', got {op!r}")
        if self.update is not None and not callable(self.update):
            raise TypeError(f"update must be a function, got {self.update!r}")
        if not isinstance(self.label, str):
            raise TypeError(f"label must be a string, got {self.label!r}")


class Scratch:
    """Combines blocks of the ranks' values, in memory that is reused; not thread-safe.

    Attributes:
        messages: memory of the last direct round's messages, for the next one.
        chunks: the same for uncompressed chunks between hosts.
    """

    def __init__(self) -> None:
        memory = np.empty(3 * BLOCK_BYTES + _LINE_BYTES, np.uint8)
        # numpy takes twice as long to write vectors that straddle cache lines.
        aligned = memory[-address_of(memory) % _LINE_BYTES :]
        rows = aligned[: 3 * BLOCK_BYTES].reshape(3, BLOCK_BYTES)
        # For a dtype, one block each for the result, a sum and a difference.
        self._blocks = cache(lambda dtype: tuple(rows.view(dtype)))
        self.messages: list[Array] = []
        self.chunks: list[Array] = []
        self._stack = np.empty(0, np.uint8)

    def stack(self, depth: int, count: int, dtype: np.dtype[Any]) -> list[Array]:
        """Memory for ``depth`` partial results, of shape ``(count,)``; reused in each call."""
        nbytes = depth * count * dtype.itemsize
        if self._stack.size < nbytes:
            self._stack = np.empty(nbytes, np.uint8)
        return list(self._stack[:nbytes].view(dtype).reshape(depth, count))

    def result(self, count: int, dtype: np.dtype[Any]) -> Array:
        """Memory for a result, shape ``(count,)``; the same in every call."""
        block: Array = self._blocks(dtype)[0]
        return block[:count]

    def combine(
        self, op: Op, parts: Sequence[Array], weights: Sequence[float], out: Array | None = None
    ) -> Array:
        """Combines the parts, each of shape ``(n,)``, in order; returns ``out``.

        Args:
            out: an array for the result, which may be a part. Without it, the result is in memory
                that the next call reuses.
        """
        count, dtype = parts[0].size, parts[0].dtype
        work = work_dtype(dtype)
        if out is None:
            out = self.result(count, dtype)
        if min(weights) <= 0:
            used = [i for i, weight in enumerate(weights) if weight > 0]
            parts, weights = [parts[i] for i in used], [weights[i] for i in used]
        if len(parts) == 1:
            out[...] = parts[0]
            return out
        if native.kernels and op == "mean" and fit_kernels([out, *parts], work):
            native.kernels.mean((parts, weights, sum(weights)), None, ([out], False, False))
            return out
        if count * work.itemsize > BLOCK_BYTES:
            for start in range(0, count, BLOCK):
                here = slice(start, start + BLOCK)
                self.combine(op, [part[here] for part in parts], weights, out[here])
            return out
        _, totals, differences = self._blocks(work)
        total = totals[:count]
        if op != "mean":
            total[...] = parts[0]
            for part in parts[1:]:
                _FOLDS[op](total, part, out=total)
            out[...] = total
            return out
        first = parts[0].astype(work, copy=False)
        _mean_difference(first, parts, weights, total, differences[:count])
        np.subtract(first, total, out)
        return out

    def average(self, parts: Sequence[Array], weights: Sequence[float], own: int) -> int:
        """Sets all parts to their mean, with fewer passes than ``combine`` and ``write``.

        They must be at least two, in float32 or float64, with weights above 0.

        Returns:
            The number of elements that are done; it stops at a block that may not be finite.
        """
        _, totals, differences = self._blocks(parts[0].dtype)
        length = _MEAN_BYTES // totals.itemsize
        for start in range(0, parts[0].size, length):
            blocks = [part[start : start + length] for part in parts]
            first = blocks[0]
            total = totals[: first.size]
            _mean_difference(first, blocks, weights, total, differences[: first.size])
            if not all_finite(total):
                return start
            mean = np.subtract(first, total, blocks.pop(own))
            for block in blocks:
                block[...] = mean
        return parts[0].size


def _mean_difference(
    first: Array, parts: Sequence[Array], weights: Sequence[float], total: Array, scratch: Array
) -> None:
    """Sets ``total`` to the weighted mean of ``first - part``; ``first`` equals ``parts[0]``."""
    for index in range(1, len(parts)):
        target = total if index == 1 else scratch
        np.subtract(first, parts[index], target)
        if weights[index] != 1.0:
            np.multiply(target, weights[index], target)
        if index > 1:
            np.add(total, scratch, total)
    divisor = sum(weights)
    if is_power_of_two(divisor):
        np.multiply(total, 1.0 / divisor, total)
    else:
        np.divide(total, divisor, total)


class Reduction:
    """One rank's part in a reduction; here on one host, where it reduces its shard for all ranks.

    Between two barriers of the host, no other rank uses this shard, so a rank reads and writes the
    memory of the others directly, in chunks that fit the cache.

    Attributes:
        chunks: the number of chunks into which each atom (``topology.py``) is cut.
        held_bytes: the size of the parts that this rank reduces for its host.
        is_finite: whether all results so far were finite, if the job requires it.
    """

    # The most elements in a chunk.
    _length = BLOCK

    def __init__(
        self,
        job: Job,
        topology: Topology,
        rank: int,
        count: int,
        dtype: np.dtype[Any],
        scratch: Scratch,
    ) -> None:
        """For a buffer of ``count`` elements."""
        self.chunks, self.is_finite = 0, True
        self._job, self._dtype, self._scratch = job, dtype, scratch
        self._home = topology.host_of[rank]
        self._atoms, self._held, self._longest, held_count = division(count, topology, rank)
        self.held_bytes = held_count * dtype.itemsize
        self._me = 0 if job.is_divided else topology.hosts[self._home].index(rank)
        # Whether results stay apart from the buffer until they are written.
        self._apart = bool(job.mix) or job.finite or job.is_relative
        # The dtype of the mean until the update has changed it.
        self._wide = work_dtype(dtype) if job.op == "mean" and job.update is not None else dtype
        # Reduces and writes back a part of any length with few passes.
        self._loop: Callable[[Sequence[Array]], bool] | None = None
        is_plain = job.op == "mean" and job.spread and not job.mix and job.update is None
        is_ordinary = dtype.itemsize > 2 and len(job.weights) > 1 and min(job.weights) > 0
        if is_plain and is_ordinary and job.codec is None and len(topology.hosts) == 1:
            self._loop = partial(_mean_in_numpy, job, scratch, self._me)

    def run(self, local: Sequence[Array]) -> None:
        """Reduces the whole buffer; ``local`` are the buffers of this host's ranks."""
        self._cut(self._length if self._loop is None else local[0].size)
        self._work(local, self._place, range(self.chunks))

    def reduce_chunk(self, part: slice, parts: Sequence[Array]) -> None:
        """Reduces and updates a part of the buffer, whose values on each rank are ``parts``."""
        if self._loop is not None:
            self.is_finite = self._loop(parts) and self.is_finite
            return
        job = self._job
        result = parts[self._me]
        if job.op is not None:
            result = self._scratch.combine(job.op, parts, job.weights, self._room(result))
        update_where_finite(job, part, result)
        self._write(self._rounded(result, parts[self._me]), parts)

    def _cut(self, length: int) -> None:
        """Cuts the atoms into chunks of at most ``length`` elements."""
        self.chunks = -(-self._longest // max(length, 1))

    def _place(self, i: int, index: int) -> slice:
        return self._atoms[i].chunk(index, self.chunks)

    def _work(self, local: Sequence[Array], where: Where, chunks: range) -> None:
        """Processes some of the chunks; ``local`` is the memory of this host's ranks."""
        for index in chunks:
            for i, atom in self._held:
                place, part = where(i, index), atom.chunk(index, self.chunks)
                self.reduce_chunk(part, [memory[place] for memory in local])

    def _room(self, own: Array) -> Array:
        """The memory in which a chunk is reduced; ``own`` is this rank's part of the buffer."""
        if self._apart or self._wide != self._dtype:
            return self._scratch.result(own.size, self._wide)
        return own

    def _rounded(self, values: Array, own: Array) -> Array:
        """The result in the buffer's dtype."""
        if values.dtype == self._dtype:
            return values
        rounded = np.empty_like(own) if self._apart else own
        rounded[...] = values
        return rounded

    def _write(self, result: Array, owns: Sequence[Array]) -> None:
        """Writes a result to the buffers of this host's ranks, of which one may have it already."""
        if self._job.spread:
            self.is_finite = write(result, owns, self._job) and self.is_finite


@lru_cache(maxsize=256)
def division(
    count: int, topology: Topology, rank: int
) -> tuple[tuple[Atom, ...], Sequence[tuple[int, Atom]], int, int]:
    """All atoms; those that a rank holds, by number; the longest length; the held elements."""
    all_atoms = atoms(count, topology)
    home = topology.host_of[rank]
    held = [(i, atom) for i, atom in enumerate(all_atoms) if atom.holders[home] == rank]
    longest = max((atom.stop - atom.start for atom in all_atoms), default=0)
    return all_atoms, held, longest, sum(atom.stop - atom.start for _, atom in held)


def _mean_in_numpy(job: Job, scratch: Scratch, own: int, parts: Sequence[Array]) -> bool:
    """Sets all parts to their mean; returns whether it is finite, if it must be."""
    is_finite = True
    for start in range(scratch.average(parts, job.weights, own), parts[0].size, BLOCK):
        blocks = [part[start : start + BLOCK] for part in parts]
        is_finite &= write(scratch.combine("mean", blocks, job.weights), blocks, job)
    return is_finite


def scaled_weights(weights: Sequence[float]) -> list[float]:
    """Divides the weights by a power of two, so that they fit float32; equal weights become 1.

    The power of two does not change a bit of the mean.
    """
    positive = [weight for weight in weights if weight > 0]
    if not positive:
        raise NoWeight(f"at least one weight must be above 0, got 0 on all {len(weights)} ranks")
    if min(positive) == max(positive):
        return [1.0 if weight > 0 else 0.0 for weight in weights]
    _, exponent = math.frexp(max(positive))
    return [math.ldexp(weight, -exponent) for weight in weights]


def weighted(job: Job, weights: Sequence[float]) -> Job:
    """The job with the weights that the ranks passed, if they did."""
    return job._replace(weights=scaled_weights(weights)) if weights else job


def shifted_mean(parts: Sequence[Array], weights: Sequence[float]) -> Array:
    """The mean of whole arrays, each of shape ``(n,)``, with the same bits as in an all-reduce.

    Raises:
        NoWeight: if the weights sum to 0.
    """
    return Scratch().combine("mean", parts, scaled_weights(weights), np.empty_like(parts[0]))


def finite_runs(values: Array) -> Iterator[slice]:
    """The longest slices of a block in which all values are finite, in order."""
    if all_finite(values):
        yield slice(0, values.size)
        return
    edges = np.diff(np.isfinite(values), prepend=False, append=False).nonzero()[0].tolist()
    yield from map(slice, edges[::2], edges[1::2])


def update_where_finite(job: Job, part: slice, values: Array) -> None:
    """Calls the job's update for all reduced values but those that should be finite and are not."""
    if job.update is not None and values.size:
        for run in finite_runs(values) if job.finite else [slice(0, values.size)]:
            job.update(slice(part.start + run.start, part.start + run.stop), values[run])


def write(result: Array, owns: Sequence[Array], job: Job) -> bool:
    """Writes a result to blocks of its shape, which hold the ranks' own values.

    Each keeps the share ``job.mix`` of its own values, computed in the wider dtype, and with
    ``job.finite`` its own value of an element that is not finite.

    Returns:
        Whether the result is finite, if it must be.
    """
    is_finite = not job.finite or all_finite(result)
    places = slice(None) if is_finite else np.isfinite(result)
    wide = result.astype(work_dtype(result.dtype), copy=False) if job.mix else result
    for own in owns:
        value = wide + job.mix * (own.astype(wide.dtype) - wide) if job.mix else result
        own[places] = (value - own if job.is_relative else value)[places]
    return is_finite


def not_finite_error(found: Sequence[tuple[int, int]]) -> NotFiniteError:
    """An error that names the ranks whose values are not finite.

    Args:
        found: for each rank, the result of ``not_finite``.
    """
    words = [
        f"{count} NaN or infinite on rank {rank}, the first at index {first}"
        for rank, (count, first) in enumerate(found)
        if count
    ]
    return NotFiniteError(
        "averaged values must be finite, got "
        + ("; ".join(words) or "finite values whose mean overflows"),
        found,
    )
