"""``Fused``: the arithmetic of a compressed mean in a few compiled passes, on idle cores.

It serves float32 and bfloat16 with the codecs of ``scaled.py``: gradients, and changes of
parameters with or without error feedback. Its messages and results have the bits that these codecs
give in numpy, so each rank decides for itself when to compile them.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Sequence
from functools import cache, lru_cache, partial
from itertools import pairwise
from typing import Any, NamedTuple

import numpy as np

from ..codecs import Changes, Codec, PlacedCodec, Scaled, Way, is_direct, is_placed
from ..codecs.scaled import Loops
from ..compiled import compiled_once, is_ready, is_worth_loading, load, request
from ..contract import Array, Communicator, ScalarRule, Update
from ..cores import LEAST_VALUES, elementwise, in_threads
from ..dtypes import FLOATS, address_of
from ..log import log
from ..topology import Topology
from . import fused_loops as loops
from .mean_loop import Step
from .one_host import Job
from .transfers import Batch, offsets_of

# Shorter tiles take more calls, and longer ones leave the cache.
_TILE = 8192
# From this size of a model, numpy loses as much time in some hundreds of means as compiling takes.
LARGE_MODEL = 1 << 20
# For a value of a compressed mean, numpy loses about 30 ns: as much as in this many simple loops.
_LOOPS_PER_MEAN = 4
# Even a short training has this many means.
_MEANS_AHEAD = 32
_BFLOAT16, _FLOAT32 = FLOATS[1:3]
_NONE, _NO_MESSAGE = np.empty(0, np.float32), np.empty(0, np.uint8)


def scaled_codec(job: Job, dtype: np.dtype[Any]) -> Scaled | None:
    """The codec of a mean that compiled passes could take; the same on all ranks."""
    if job.op != "mean" or not job.spread or job.mix or dtype not in (_BFLOAT16, _FLOAT32):
        return None
    codec = getattr(job.codec, "codec", None) if hasattr(job.codec, "changes") else job.codec
    return codec if isinstance(codec, Scaled) and codec.loops is not None else None


def prepare(
    comm: Communicator,
    count: int,
    dtype: np.dtype[Any],
    codec: Codec | PlacedCodec | None,
    update: Update | None = None,
    *,
    waits: bool = False,
) -> None:
    """Starts compiling for means with these options, if a model of ``count`` values is large.

    For a model of medium size, it only loads the loops that an earlier job has compiled. Means use
    numpy until that is done, unless this call ``waits`` for a large one. Without numba, one rank of
    the host says what it would gain. Not collective.
    """
    job = Job("mean", (), codec=codec, update=update)
    scaled, topology, rank = scaled_codec(job, dtype), comm.topology, comm.rank
    if scaled is None or len(topology.hosts) == 1 or comm.simulated:
        return
    if (kind := _Kind.of(job, scaled, dtype, topology, rank)) is None:
        return
    rehearse = partial(_rehearse, scaled, kind)
    if count < LARGE_MODEL:
        # A caller that waits is about to measure, which the loading would disturb.
        if not waits and is_worth_loading(kind, _MEANS_AHEAD * _LOOPS_PER_MEAN * count):
            load(kind, rehearse)
    elif not request(kind, rehearse, waits=waits):
        if rank == topology.neighbours(rank)[0]:
            recommend_numba()
    elif dtype == _BFLOAT16 and is_placed(codec):
        request(add, _rehearse_adding, waits=waits)


@cache
def recommend_numba() -> None:
    log.warning(
        "without numba, compressing this model takes several times the processor time, for "
        "the same results: pip install numba"
    )


def add(values: Array, changes: Array) -> None:
    """``values += changes`` for shape ``(n,)``, which numpy does not vectorize in bfloat16."""
    if values.dtype == changes.dtype == _BFLOAT16 and is_ready(add, values.size, _rehearse_adding):
        elementwise(loops.adding(), _raw(values), _raw(changes))
    else:
        elementwise(np.add, values, changes, values)


def _rehearse_adding() -> None:
    loops.adding()(*np.empty((2, 0), np.uint16))


def apply_update(update: Callable[[slice, Array], object], part: slice, mean: Array) -> None:
    """As ``update(part, mean)``, with the loop of the second pass once that is compiled."""
    rule = _rule_of(update) if mean.dtype == np.float32 else None
    if rule is not None and len(rule.kept) <= 2 and rule.kept[0].dtype == np.float32:
        rehearse = partial(
            _step, ScalarRule(rule.step, [_NONE] * len(rule.kept), rule.numbers), part, _NONE
        )
        if is_ready((_step, rule.step), mean.size, rehearse):
            _step(rule, part, mean)
            return
    update(part, mean)


def _step(rule: ScalarRule, part: slice, mean: Array) -> None:
    kept, numbers = [it[part] for it in rule.kept], tuple(map(np.float32, rule.numbers))
    loops.stepping(rule.step, len(kept), False)(mean, *[*kept, _NONE][:2], numbers, False)


def _raw(array: Array) -> Array:
    """The array as the loops take it."""
    return array.view(np.uint16) if array.dtype == _BFLOAT16 else array


def _rule_of(update: object) -> ScalarRule | None:
    # ``isinstance`` with a protocol is slow.
    return getattr(update, "rule", None)


class _Kind(NamedTuple):
    """All that the compiled code of a mean depends on.

    Attributes:
        step, kept, numbers: the function of the rule, and how many arrays and numbers it takes.
        ranks: those of this host.
        direct_hosts: the hosts of a direct round; 0 for a mean through owners.
    """

    codec: Loops
    dtype: np.dtype[Any]
    step: Step | None
    kept: int
    numbers: int
    ranks: int
    direct_hosts: int

    @classmethod
    def of(
        cls, job: Job, codec: Scaled, dtype: np.dtype[Any], topology: Topology, rank: int
    ) -> _Kind | None:
        """None if the update has no formula."""
        assert codec.loops is not None
        rule, hosts = _rule_of(job.update), len(topology.hosts) * is_direct(job.codec)
        if (hosts or job.update is not None) and (rule is None or len(rule.kept) > 2):
            return None
        step, kept, numbers = (rule.step, rule.kept, rule.numbers) if rule else (None, (), ())
        ranks = 1 if job.is_divided else len(topology.neighbours(rank))
        return cls(codec.loops, dtype, step, len(kept), len(numbers), ranks, hosts)

    def dtype_of(self, way: Way) -> np.dtype[Any]:
        """That of the values that are encoded; a host's mean is not rounded before an update."""
        return _FLOAT32 if way == "values" and self.step and self.ranks > 1 else self.dtype

    def halves(self, way: Way) -> loops.Halves:
        is_half, is_rounded = self.dtype == _BFLOAT16, way == "result" or not self.step
        return loops.Halves(is_half, self.dtype_of(way) == _BFLOAT16, is_half and is_rounded)


def _rehearse(codec: Scaled, kind: _Kind) -> None:
    """Takes all passes for a single number."""
    kept = [np.zeros(1, it) for it in (kind.dtype, _FLOAT32)[: kind.kept]]
    rule = ScalarRule(kind.step, kept, [0.0] * kind.numbers) if kind.step else None
    fused, batch = Fused(Job("mean", [1.0]), codec, kind, rule), Batch(slice(0, 1), (1,))
    parts = [*np.zeros((kind.ranks, 1), kind.dtype)]
    fused.is_finite(parts[0])
    own = fused.mean_of(parts, [1.0] * kind.ranks)
    message = fused.encoded(own, batch, "values", np.zeros(codec.encoded_bytes(1), np.uint8))
    hosts = kind.direct_hosts or 1
    received = Received([message] * hosts, [1.0] * hosts, 0, own)
    if kind.direct_hosts:
        fused.can_combine(batch, received.messages)
        fused.exchange(batch, received, 0, parts)
        return
    result = fused.combine(batch, received, 0)
    fused.apply(batch, None, "values", message, parts)
    fused.apply(batch, None, "result", fused.encoded(result, batch, "result", message), parts)


class Received(NamedTuple):
    """What a rank has of a batch from the hosts with a weight.

    Attributes:
        messages: that of each host; None for exact values in ``own``.
        home, own: this host's position among them, and its values; -1 and None without a weight.
    """

    messages: Sequence[Array | None]
    weights: Sequence[float]
    home: int
    own: Array | None


class Fused:
    """The passes of one rank in one mean. Arrays are those of a batch.

    ``parts`` are the buffers of this host's ranks, which keep their values where results must be
    finite and are not. Methods that write them return whether all results were finite.
    ``kept_start`` is the position of the batch in the arrays of the update's rule.
    """

    def __init__(self, job: Job, codec: Scaled, kind: _Kind, rule: ScalarRule | None) -> None:
        self._job, self._codec, self._kind, self._rule = job, codec, kind, rule
        self._length = codec.block * max(1, _TILE // codec.block)
        self._halves, self._empty = kind.halves("values"), np.empty(0, kind.dtype)

    @classmethod
    def of(
        cls, job: Job, count: int, dtype: np.dtype[Any], topology: Topology, rank: int
    ) -> Fused | None:
        """None if the codec or the update has no loops, and until the passes are compiled."""
        codec = scaled_codec(job, dtype) if count >= LEAST_VALUES else None
        if codec is None or (kind := _Kind.of(job, codec, dtype, topology, rank)) is None:
            return None
        rehearse = partial(_rehearse, codec, kind)
        if is_ready(kind, _LOOPS_PER_MEAN * count, rehearse):
            return cls(job, codec, kind, _rule_of(job.update))
        if is_worth_loading(kind):
            load(kind, rehearse)
        return None

    def is_finite(self, buffer: Array) -> bool:
        check = loops.checking(self._halves.buffer)
        return all(in_threads(lambda part: check(_raw(buffer[part])), buffer.size))

    def mean_of(self, parts: Sequence[Array], weights: Sequence[float]) -> Array:
        """The values of this host, without a copy if it has one rank; no weight may be 0."""
        if len(parts) == 1:
            return parts[0]
        mean = np.empty(parts[0].size, self._kind.dtype_of("values"))
        average = loops.averaging(self._halves.buffer, self._halves.values)
        numbers = np.array(weights, np.float32), np.float32(sum(weights))
        elementwise(
            lambda out, *own: average(own, *numbers, out, _TILE), *map(_raw, [mean, *parts])
        )
        return mean

    def encoded(self, values: Array, batch: Batch, way: Way, message: Array) -> Array:
        """Fills and returns the message. It changes no state: ranks may not have agreed yet."""
        (base, kept), tiles = self._changes(batch), self._tiles(batch)
        unsent, send = (
            kept.get(way, _NONE),
            loops.sending(self._kind.codec, *self._kind.halves(way)[:2]),
        )
        doubtful = np.empty(len(tiles), bool)
        arguments = self._codec.block, message, _raw(values), _raw(base), unsent
        self._divide(
            lambda rows: send(tiles[rows], self._room(), *arguments, doubtful[rows]), tiles
        )
        for start, stop, a, b, c, d in tiles[doubtful]:
            moved = values[start:stop].astype(np.float32)
            moved = moved + unsent[start:stop] if unsent.size else moved
            again = np.empty(b - a + d - c, np.uint8)
            self._codec.encode(moved - base[start:stop] if base.size else moved, again)
            message[a:b], message[c:d] = again[: b - a], again[b - a :]
        return message

    def can_combine(self, batch: Batch, messages: Collection[Array | None]) -> bool:
        """Not in a direct round with a host without weight, or with huge changes.

        These are rare, and handling them would slow down the loop.
        """
        if not (hosts := self._kind.direct_hosts):
            return True
        is_moderate: Any = partial(compiled_once(loops.has_moderate_scales), self._tiles(batch))
        return len(messages) == hosts and all(map(is_moderate, messages))

    def exchange(
        self, batch: Batch, received: Received, kept_start: int, parts: Sequence[Array]
    ) -> bool:
        """Completes a direct round; it may overwrite this host's mean."""
        kind, tiles, out = self._kind, self._tiles(batch), received.own
        assert out is not None
        if len(parts) > 1 and not out.flags.owndata:
            # It is the buffer of the only rank with a weight.
            out = out.copy()
        arguments = (
            *(tuple(received.messages), tuple(map(np.float32, received.weights))),
            *(np.float32(sum(received.weights)), received.home, _raw(out)),
            *self._stepping(kept_start, out.size),
            *self._writing(in_place=len(parts) == 1),
        )
        loop = loops.exchanging(kind.codec, self._halves, kind.step, kind.kept, kind.direct_hosts)
        is_finite = all(self._run(loop, tiles, arguments))
        return self._spread(out, parts) if len(parts) > 1 else is_finite

    def combine(self, batch: Batch, received: Received, kept_start: int) -> Array:
        """For an owner: the mean of the hosts after the update."""
        kind, tiles, own = self._kind, self._tiles(batch), received.own
        if own is None or received.messages[received.home] is not None:
            own = np.empty(0, kind.dtype_of("values"))
        result = np.empty(sum(batch.lengths), kind.dtype)
        # Rows are aligned for the scales.
        rows = np.empty((len(received.messages), -(-int(tiles[-1, -1]) // 4) * 4), np.uint8)
        for row, message in zip(rows, received.messages, strict=True):
            if message is not None:
                row[: message.size] = message
        arguments = (
            *(rows, np.array(received.weights, np.float32)),
            *(np.float32(sum(received.weights)), received.home),
            *map(_raw, (own, self._changes(batch).base, result)),
            *self._stepping(kept_start, result.size),
            bool(self._job.finite),
        )
        combine = loops.combining(kind.codec, self._halves, kind.step, kind.kept)
        self._run(combine, tiles, arguments)
        return result

    def apply(
        self,
        batch: Batch,
        sent: tuple[Array, Array] | None,
        way: Way,
        result: Array = _NO_MESSAGE,
        parts: Sequence[Array] = (),
    ) -> bool:
        """Keeps what a message has lost, and decodes the message of a result if there is one.

        Args:
            sent: the values and the message of ``encoded`` for this way; None if there was none.
        """
        kind, (base, kept), tiles = self._kind, self._changes(batch), self._tiles(batch)
        values, message = sent or (np.empty(0, kind.dtype_of(way)), _NO_MESSAGE)
        unsent = kept.get(way, _NONE) if sent else _NONE
        if not unsent.size and not result.size:
            return True
        out = parts[0] if len(parts) == 1 else np.empty_like(parts[0] if parts else self._empty)
        arguments = (
            *map(_raw, (message, values, unsent, result, base, out)),
            *self._writing(in_place=len(parts) == 1),
        )
        apply = loops.applying(kind.codec, kind.halves(way))
        is_finite = all(self._run(apply, tiles, arguments))
        return self._spread(out, parts) if len(parts) > 1 else is_finite

    def _spread(self, result: Array, parts: Sequence[Array]) -> bool:
        write = loops.writing(result.dtype == _BFLOAT16, self._halves.buffer)
        options = self._writing(in_place=True)

        def work(here: slice) -> bool:
            return min(write(_raw(result[here]), _raw(it[here]), *options) for it in parts)

        return all(in_threads(work, result.size))

    def _stepping(self, start: int, count: int) -> tuple[Any, ...]:
        """The arguments ``anchor``, ``state`` and ``numbers`` of a loop."""
        kept, numbers = (self._rule.kept, self._rule.numbers) if self._rule else ((), ())
        anchor, state, *_ = *(_raw(it[start : start + count]) for it in kept), _NONE, _NONE
        return anchor, state, tuple(map(np.float32, numbers))

    def _writing(self, *, in_place: bool) -> tuple[bool, bool]:
        """``keeps_own`` and ``is_relative``."""
        return in_place and bool(self._job.finite), in_place and self._job.is_relative

    def _changes(self, batch: Batch) -> Changes:
        changes = getattr(self._job.codec, "changes", None)
        return Changes(self._empty, {}) if changes is None else changes(batch.part)

    def _tiles(self, batch: Batch) -> Array:
        return _tiles(self._codec, batch.lengths, self._length)

    def _room(self) -> Array:
        """Memory for one thread, at the start of a cache line, so that no vector lies in two."""
        count = max(3, self._kind.direct_hosts) * self._length
        memory = np.empty(count + 16, np.float32)
        return memory[-address_of(memory) % 64 // 4 :][:count].reshape(-1, self._length)

    def _run(self, loop: Callable[..., Any], tiles: Array, arguments: Sequence[Any]) -> list[Any]:
        block = self._codec.block
        return self._divide(lambda rows: loop(tiles[rows], self._room(), block, *arguments), tiles)

    def _divide(self, work: Callable[[slice], Any], tiles: Array) -> list[Any]:
        return in_threads(work, len(tiles), least=max(1, LEAST_VALUES // self._length))


@lru_cache(maxsize=256)
def _tiles(codec: Scaled, lengths: tuple[int, ...], length: int) -> Array:
    """The tiles of a batch with chunks of these lengths, as ``fused_loops.py`` describes them."""
    found, first = [], 0
    for count, offset in zip(lengths, offsets_of(codec, lengths), strict=False):
        for start, stop in pairwise([*range(0, count, length), count]):
            places = (offset + it for it in codec.places(count, start, stop))
            found.append((first + start, first + stop, *places))
        first += count
    return np.array(found, np.int64).reshape(-1, 6)
