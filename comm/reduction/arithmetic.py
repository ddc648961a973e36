"""``Arithmetic``: what an uncompressed reduction between hosts computes, in the kernels or numpy.

Results pass through messages, so a reduction has two steps. ``reduce`` gives a result that may have
NaN or infinity, and ``write`` or ``scatter`` put it into buffers, which keep their own values there
if the result must be finite.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import numpy as np

from .. import native
from ..communicator import Array
from ..dtypes import work_dtype
from .kernel_arguments import KERNEL_DTYPES, rule_of_shard, step_of
from .one_host import BLOCK, Job, Scratch, finite_runs, write
from .pairs import Pair


class Arithmetic:
    """One rank's arithmetic in a job. Arrays are contiguous, and all weights are above 0."""

    def __init__(self, job: Job, dtype: np.dtype[Any], scratch: Scratch, shard: slice) -> None:
        """``shard`` is the part of the buffer for which this rank calls the update."""
        self._job = job
        self._dtype = dtype
        self._scratch = scratch
        self._shard_start = shard.start
        self._finite = bool(job.finite)
        # A broadcast is a mean with weights of 0, which must copy any bits.
        is_mean = job.op == "mean" and dtype in KERNEL_DTYPES and 0.0 not in job.weights
        self._kernels = native.kernels if is_mean else None
        self._rule = None if job.update is None else rule_of_shard(job.update, dtype, shard)

    def combine(self, terms: Sequence[Array], weights: Sequence[float], out: Array) -> None:
        """Sets ``out`` to the reduction of the terms, without the update."""
        if self._kernels is not None:
            self._kernels.mean((terms, weights, sum(weights)), None, ((out,), False, False))
            return
        assert self._job.op is not None
        # Overflow and NaN in the user's data are no reason for a warning.
        with np.errstate(all="ignore"):
            self._scratch.combine(self._job.op, terms, weights, out)

    def reduce_hosts(
        self,
        terms: Sequence[Array],
        weights: Sequence[float],
        pairs: Sequence[Pair],
        start: int,
        out: Array,
    ) -> None:
        """``reduce`` for the sums of the hosts, in these pairs if there are any."""
        if not pairs:
            self.reduce(terms, weights, start, out)
            return
        values = list(terms)
        room = self._scratch.stack(
            max(pair.depth for pair in pairs) + 1, out.size, work_dtype(self._dtype)
        )
        for left, right, pair_weights, depth in pairs[:-1]:
            self.combine((values[left], values[right]), pair_weights, room[depth])
            values[left] = room[depth]
        left, right, pair_weights, _ = pairs[-1]
        self.reduce((values[left], values[right]), pair_weights, start, out)

    def reduce(
        self, terms: Sequence[Array], weights: Sequence[float], start: int, out: Array
    ) -> None:
        """As ``combine``, with the update of the buffer from ``start``; ``out`` is not a term."""
        if self._job.update is None:
            self.combine(terms, weights, out)
        elif self._kernels is not None and self._rule is not None:
            if self._finite:
                # The kernel leaves out the elements that are not finite.
                out.fill(np.nan)
            first = start - self._shard_start
            step = step_of(self._rule, slice(first, first + out.size))
            self._kernels.mean((terms, weights, sum(weights)), step, ((out,), self._finite, False))
        else:
            for first in range(0, out.size, BLOCK):
                block = slice(first, first + BLOCK)
                self._update([term[block] for term in terms], weights, start + first, out[block])

    def _update(
        self, terms: Sequence[Array], weights: Sequence[float], start: int, out: Array
    ) -> None:
        """``reduce`` for one block, with an update in Python."""
        job = self._job
        assert job.update is not None
        wide = wide_dtype(job, self._dtype)
        result = out if wide == self._dtype else self._scratch.result(out.size, wide)
        self.combine(terms, weights, result)
        with np.errstate(all="ignore"):
            for run in finite_runs(result) if self._finite else [slice(0, result.size)]:
                job.update(slice(start + run.start, start + run.stop), result[run])
            if result is not out:
                out[...] = result

    def reduce_into(
        self, terms: Sequence[Array], weights: Sequence[float], parts: Sequence[Array]
    ) -> bool:
        """``combine`` and ``write`` in one pass; the parts may be terms."""
        if self._kernels is not None and not self._job.mix:
            targets = parts, self._finite, False
            return self._kernels.mean((terms, weights, sum(weights)), None, targets)
        is_finite = True
        for first in range(0, parts[0].size, BLOCK):
            block = slice(first, first + BLOCK)
            result = self._scratch.result(parts[0][block].size, self._dtype)
            self.combine([term[block] for term in terms], weights, result)
            is_finite &= self.write(result, [part[block] for part in parts])
        return is_finite

    def write(self, result: Array, parts: Sequence[Array]) -> bool:
        """Writes a result to each of the parts; returns whether it is finite, if it must be."""
        if self._kernels is not None and not self._job.mix:
            return self._kernels.mean(((result,), (1.0,), 1.0), None, (parts, self._finite, False))
        is_finite = True
        with np.errstate(all="ignore"):
            for first in range(0, result.size, BLOCK):
                block = slice(first, first + BLOCK)
                is_finite &= write(result[block], [part[block] for part in parts], self._job)
        return is_finite

    def scatter(self, result: Array, arrays: Sequence[Array]) -> bool:
        """As ``write``, for arrays that have the result's elements one after the other."""
        if self._kernels is not None and not self._job.mix:
            return self._kernels.copy((result,), arrays, self._finite)
        is_finite = True
        start = 0
        for array in arrays:
            is_finite &= self.write(result[start : start + array.size], [array.reshape(-1)])
            start += array.size
        return is_finite


def wide_dtype(job: Job, dtype: np.dtype[Any]) -> np.dtype[Any]:
    """The dtype of a mean until the update has changed it."""
    return work_dtype(dtype) if job.op == "mean" and job.update is not None else dtype


def gather(arrays: Sequence[Array], targets: Sequence[Array]) -> None:
    """Copies the elements of some arrays, one after the other, to those of other arrays."""
    if native.kernels is not None:
        native.kernels.copy(arrays, targets, False)
        return
    values = np.concatenate(arrays, axis=None)
    start = 0
    for target in targets:
        target[...] = values[start : start + target.size]
        start += target.size
