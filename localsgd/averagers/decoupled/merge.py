"""Merges the workers' copies of a fragment: weights, exclusion, mean, and outer step.

The result depends only on the copies. They are combined in the order of ranks, with the same
arithmetic as in a round:

    w     = tokens · (tokens / steps)            of a worker since its last merge
    delta = anchor - copy                        weighted mean, or directions and norms separately
    next  = outer(anchor, delta)

Source: Decoupled DiLoCo (arXiv 2604.21428).
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from statistics import median
from typing import Any

import numpy as np

from localsgd.averagers.decoupled.settings import Merging, Quorum
from localsgd.comm.communicator import Array
from localsgd.comm.dtypes import work_dtype
from localsgd.comm.reduction import scaled_weights, shifted_mean
from localsgd.outer import ANCHOR, Anchor, OuterOptimizer

# How many numbers are merged at a time, which limits the memory for intermediate results.
_BLOCK = 1 << 18


@dataclass(frozen=True)
class Copy:
    """A worker's copy of a fragment.

    Attributes:
        rank, step: the worker, and its step after which the copy was made.
        tokens, steps: the samples and steps of the worker since its last merge.
        parts: the parameters in each arena that the fragment belongs to; shapes ``(n,)``.
        host: the worker's host.
    """

    rank: int
    step: int
    tokens: int
    steps: int
    parts: Sequence[Array] = field(repr=False)
    host: int = 0

    @property
    def weight(self) -> float:
        """``tokens · (tokens / steps)``."""
        return self.tokens * (self.tokens / self.steps) if self.steps else 0.0


class Merged:
    """The merged state of one fragment: its anchor, and the state of the outer optimizer.

    Attributes:
        arrays: for every part, the anchor under "anchor", and the optimizer's state.
        steps: the number of outer steps.
        tokens: the samples of all workers in all merges.
        start: the anchor for the next outer step, if a flush has replaced it by the mean; else
            empty.
    """

    def __init__(
        self,
        parts: Sequence[Array],
        tensors: Sequence[Mapping[str, slice]],
        outer: OuterOptimizer | None,
        keys: Sequence[str],
        merging: Merging,
        *,
        rounds_mean: bool = False,
    ) -> None:
        """
        Args:
            parts: the anchor.
            tensors: the slice of each parameter in each part.
            keys: the keys of the outer optimizer's state.
            rounds_mean: whether a mean of 16 bits is rounded before the outer step, for the replay
                of a run that did so.
        """
        self._outer, self._merging, self._rounds_mean = outer, merging, rounds_mean
        self._parameters = [of.values() for of in tensors]
        self._tensors = [
            [part for name, part in of.items() if name not in set(merging.plain)] for of in tensors
        ]
        self.steps = self.tokens = 0
        self.start: list[Array] = []
        self.arrays: list[dict[str, Array]] = []
        for part in parts:
            made = {key: np.zeros(part.size, work_dtype(part.dtype)) for key in keys}
            self.arrays.append({"anchor": part, **made})

    @property
    def anchor(self) -> list[Array]:
        """The merged parameters, part by part."""
        return [arrays["anchor"] for arrays in self.arrays]

    def use(self, arrays: Sequence[Array]) -> None:
        """Continues with the state in ``arrays``: the anchor's parts, and then for every part the
        optimizer's state.
        """
        parts, rest = arrays[: len(self.arrays)], iter(arrays[len(self.arrays) :])
        self.arrays = [
            {key: part if key == "anchor" else next(rest) for key in of}
            for part, of in zip(parts, self.arrays, strict=True)
        ]

    def move_to(self, arrays: Sequence[Array]) -> None:
        """Copies the state to ``arrays``, and continues there."""
        before = self.arrays
        self.use(arrays)
        for mine, old in zip(self.arrays, before, strict=True):
            for key, array in mine.items():
                array[...] = old[key]

    def left_out(self, copies: Sequence[Copy]) -> dict[int, str]:
        """The copies that must be excluded, by rank, with the reason."""
        distances = {
            copy.rank: math.hypot(*map(_distance, self.anchor, copy.parts)) for copy in copies
        }
        found = {
            rank: "its parameters are not finite"
            for rank, norm in distances.items()
            if not math.isfinite(norm)
        }
        # In a flush, a worker without steps is still at the last merge, so it says nothing about
        # the others.
        rest = [copy for copy in copies if copy.rank not in found and copy.steps]
        most = self._merging.farthest
        if most is None or len(rest) < 3:
            return found
        norms = [distances[copy.rank] for copy in rest]
        if max(norms) <= most * min(norms):
            return found
        for copy, norm in zip(rest, norms, strict=True):
            usual = median(
                length * max(1.0, copy.steps / other.steps)
                for other, length in zip(rest, norms, strict=True)
                if other is not copy
            )
            if norm > most * usual > 0:
                words = f"its delta has norm {norm:.3g}, the others' median"
                found[copy.rank] = f"{words} in as many steps is {usual:.3g}"
        return found

    def take(self, copies: Sequence[Copy], *, averages: bool = False) -> None:
        """Merges copies in this order, with the weights of ``weights_of``.

        Args:
            averages: whether to use the weighted mean without an outer step, for a flush. The next
                outer step starts from the anchor before it, so it includes all progress since then.
        """
        if averages:
            self.start = self.start or [part.copy() for part in self.anchor]
        else:
            for part, start in zip(self.anchor, self.start, strict=False):
                part[...] = start
            self.start = []
            self.steps += 1
        weights, hosts = weights_of(copies), [copy.host for copy in copies]
        outer = None
        if self._outer is not None and not averages:
            self._outer.begin_round()
            # Meanwhile, the training thread may count steps or set another learning rate.
            outer = self._outer.snapshot()
        widen: Callable[[Array], Array] = _widened
        if outer is None or self._rounds_mean:
            widen = np.asarray
        self.tokens += sum(copy.tokens for copy in copies)
        for index, arrays in enumerate(self.arrays):
            parts, parameters = [copy.parts[index] for copy in copies], self._parameters[index]
            anchor = Anchor(arrays, arrays[ANCHOR].dtype, outer, self.steps)
            if averages or self._merging.how == "mean" or not self._tensors[index]:
                for place in anchor.pieces(parameters):
                    anchor(place, mean_of_hosts([widen(p[place]) for p in parts], weights, hosts))
                continue
            before, parts = widen(arrays[ANCHOR]), [*map(widen, parts)]
            delta = directional(before, parts, weights, self._tensors[index], hosts)
            anchor.step_by(delta, parameters)

    def state_dict(self) -> dict[str, Any]:
        """A copy of the merged state."""
        arrays = [{key: array.copy() for key, array in of.items()} for of in self.arrays]
        start = [array.copy() for array in self.start]
        return {"steps": self.steps, "tokens": self.tokens, "arrays": arrays, "start": start}

    def load_state_dict(self, state_dict: Mapping[str, Any]) -> None:
        """Raises ValueError if it does not fit; then nothing has changed."""
        saved = state_dict["arrays"]
        shapes = [{key: array.shape for key, array in of.items()} for of in self.arrays]
        found = [{key: np.shape(array) for key, array in of.items()} for of in saved]
        if found != shapes:
            raise ValueError(f"a saved fragment must have arrays of {shapes}, got {found}")
        self.steps, self.tokens = state_dict["steps"], state_dict["tokens"]
        # Earlier releases took an outer step in a flush.
        self.start = [np.array(array) for array in state_dict.get("start", ())]
        for mine, theirs in zip(self.arrays, saved, strict=True):
            for key, array in mine.items():
                array[...] = theirs[key]


def weights_of(copies: Sequence[Copy]) -> list[float]:
    """The weights of copies in a merge. If all are 0, all copies have the same weight."""
    weights = [copy.weight for copy in copies]
    return weights if any(weights) else [1.0] * len(copies)


def mean_of_hosts(parts: Sequence[Array], weights: Sequence[float], hosts: Sequence[int]) -> Array:
    """The mean of the hosts' means, with the bits of a round on few hosts; shape ``(n,)``."""
    means, sums, weights = list[Array](), list[float](), scaled_weights(weights)
    for host in sorted(set(hosts)):
        here = [index for index, other in enumerate(hosts) if other == host and weights[index] > 0]
        if here:
            own = [weights[index] for index in here]
            means.append(shifted_mean([parts[index] for index in here], own))
            sums.append(sum(own))
    return means[0] if len(means) == 1 else shifted_mean(means, sums)


def directional(
    anchor: Array,
    parts: Sequence[Array],
    weights: Sequence[float],
    tensors: Sequence[slice],
    hosts: Sequence[int] = (),
) -> Array:
    """The workers' changes, v = anchor - part, merged tensor by tensor; shape ``(n,)``.

        (Σ w |v| / Σ w) · φ(Σ w φ(v) / Σ w)        φ(x) = x / |x|,  φ(0) = 0

    If directions cancel each other, and for elements outside of the tensors, it is the weighted
    mean. The tensors must be sorted. The result for a single worker is exactly its change.
    """
    if len(parts) == 1:
        return anchor - parts[0]
    total = sum(weights)
    moved = anchor - mean_of_hosts(parts, weights, hosts or [0] * len(parts))
    for place in tensors:
        start = anchor[place]
        norm, direction = 0.0, np.zeros(start.size, np.float64)
        own, squares = np.empty_like(direction), np.empty_like(direction)
        for part, weight in zip(parts, weights, strict=True):
            own[...] = start - part[place]
            length = float(np.sqrt(np.square(own, out=squares).sum()))
            if length and weight:
                norm += weight * length
                own *= weight / length
                direction += own
        length = math.sqrt(float(np.square(direction, out=squares).sum()))
        # If directions cancel each other, only rounding errors are left.
        if length > total * start.size * np.finfo(np.float64).eps:
            moved[place] = np.multiply(direction, norm / total / length, out=own)
    return moved


def _widened(values: Array) -> Array:
    """Values of 16 bits as float32, so that only the result of the outer step is rounded."""
    return values.astype(work_dtype(values.dtype), copy=False)


def _blocks(values: Array) -> Iterator[slice]:
    return (slice(start, start + _BLOCK) for start in range(0, values.size, _BLOCK))


def _distance(one: Array, other: Array) -> float:
    """The Euclidean norm of the difference, computed in float64."""
    total = 0.0
    with np.errstate(over="ignore", under="ignore"):
        for place in _blocks(one):
            moved = np.subtract(one[place], other[place], dtype=np.float64)
            total += float(np.square(moved, out=moved).sum())
    return math.sqrt(total)


class Gathering:
    """The workers that are ready for the next merge of a fragment.

    Attributes:
        size: the number of workers that take part.
        complete_at: when there was a quorum.
        quorum_s: the time from the first copy to the quorum.
        grace_s: the wait after it.
    """

    def __init__(self, quorum: Quorum, size: int, delay: int) -> None:
        self._quorum, self.size, self._delay = quorum, size, delay
        self._first_at: float | None = None
        self._until: float | None = None
        self.complete_at = self.quorum_s = self.grace_s = 0.0

    def is_over(self, ready: int, now: float, step_s: float, sync_s: float) -> bool:
        """Whether to merge the fragment now, with ``ready`` workers.

        Args:
            now: the current time in seconds, by any clock.
            step_s: the time of a local step.
            sync_s: the time of the last merge.
        """
        if not ready:
            return False
        if self._first_at is None:
            self._first_at = now
        if not self.has_quorum(ready):
            return False
        if self._until is None:
            self.complete_at, self.quorum_s = now, now - self._first_at
            self.grace_s = self._quorum.grace_s(self._delay, step_s, self.quorum_s, sync_s)
            self._until = now + self.grace_s
        return ready >= self.size or now >= self._until

    def has_quorum(self, ready: int) -> bool:
        """Whether this many workers are enough. If fewer are left than needed, it is all."""
        return ready >= min(self._quorum.needed or self.size // 2 + 1, self.size)

    def begin(self) -> None:
        """Starts again after a merge."""
        self._first_at = self._until = None
