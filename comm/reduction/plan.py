"""``ReductionPlan``: how the ranks of one host reduce buffers of a certain layout.

Like a persistent collective of MPI 4, a plan is made once and then run many times. Each rank has a
shared *block*, and the values take one of three routes:

    SMALL   Each rank copies its values to its block. After one barrier, each reduces all blocks.
    SHARED  The buffers are in shared memory. Between two barriers, each rank reduces its shard in
            the memory of all ranks.
    STAGED  As SHARED, but private buffers pass through the blocks in *windows*, which have a chunk
            of each shard. A block has room for two, so that one barrier ends the reduction of a
            window and the staging of the next. A rank reduces its own chunk where it is.

The ranks compare their calls at the first barrier, before any buffer changes. A mean is one call
of the kernels (``comm/native/plan.c``). Other reductions, and ranks without kernels, take the same
steps in numpy.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Callable, Sequence
from enum import IntEnum
from functools import cached_property, partial
from itertools import accumulate
from typing import Any, NamedTuple

import numpy as np

from .. import native
from ..communicator import Array
from ..dtypes import all_finite
from ..meeting import Board, Handshake, Header
from ..topology import Topology, piece
from ..waiting import Mail, Waiter
from .kernel_arguments import KERNEL_DTYPES, rule_of_shard, step_of
from .one_host import Job, Reduction, Scratch, scaled_weights, write


class Route(IntEnum):
    SMALL = 0
    SHARED = 1
    STAGED = 2


class Host(NamedTuple):
    """What all plans of one rank use; ``small_bytes`` is the result of that function."""

    topology: Topology
    rank: int
    board: Board
    handshake: Handshake
    waiter: Waiter
    scratch: Scratch
    mail: Mail
    small_bytes: int


class Layout(NamedTuple):
    """All that a plan depends on; ``sizes`` are the lengths of the buffer's arrays."""

    route: Route
    sizes: tuple[int, ...]
    dtype: np.dtype[Any]
    windows: int = 1

    def chunk_length(self, ranks: int) -> int:
        return -(-sum(self.sizes) // (ranks * self.windows))

    def block_bytes(self, ranks: int) -> int:
        if self.route is Route.STAGED:
            return min(self.windows, 2) * ranks * self.chunk_length(ranks) * self.dtype.itemsize
        return sum(self.sizes) * self.dtype.itemsize if self.route is Route.SMALL else 0


class Piece(NamedTuple):
    """Consecutive elements of one array, and their place in a block."""

    array: int
    in_array: slice
    in_block: slice


class Window(NamedTuple):
    """One rank's work on a chunk of each shard.

    Attributes:
        staged: the chunks of the other ranks, which it copies to its block and back.
        own: its own chunk, which is ``in_buffer`` and ``in_block``.
    """

    staged: list[Piece]
    own: list[Piece]
    in_buffer: slice
    in_block: slice


class ReductionPlan:
    """One rank's part in the reductions of a layout.

    Attributes:
        route: that of its layout.
        weights: those of the ranks in the last run, scaled.
        read_bytes, written_bytes: what a run moves in the memory of each other rank.
    """

    def __init__(self, host: Host, layout: Layout, blocks: Sequence[Sequence[Array]]) -> None:
        """``blocks`` are the bytes of all ranks, for even and for odd collectives."""
        self._host = host
        self._layout = layout
        self.route = layout.route
        self._blocks = blocks
        self._count = sum(layout.sizes)
        self._shard = host.topology.shard(self._count, host.rank)
        self.weights: Sequence[float] = ()
        self.written_bytes = (self._shard.stop - self._shard.start) * layout.dtype.itemsize
        self.read_bytes = self.written_bytes
        if layout.route is Route.SMALL:
            self.read_bytes = self._count * layout.dtype.itemsize
            self.written_bytes = 0
        self._native: object = None
        if native.kernels is not None and layout.dtype in KERNEL_DTYPES:
            self._run_native = native.kernels.run_plan
            route, sizes, dtype, windows = layout
            pages, fields = host.board.pages, host.board.fields
            self._native = native.kernels.make_plan(
                route, host.rank, pages, fields, tuple(blocks), dtype.itemsize, sizes, windows
            )

    def run(self, call: Header, job: Job, arrays: Sequence[Array]) -> bool:
        """Enters the collective, and reduces in place; returns whether the result is finite.

        That is True unless the job requires it. After an error in the reduction itself, this rank
        has left the group.

        Args:
            arrays: this rank's, contiguous, and flat unless the kernels take the mean. On the route
                SHARED, they are the buffers of all ranks.
        """
        self.weights = job.weights
        is_mean = job.op == "mean" and job.spread and not job.mix and job.codec is None
        # A broadcast is a mean with weights of 0, which must copy any bits.
        fits_kernel = self._native is not None and is_mean and 0.0 not in job.weights
        step = None
        if fits_kernel and job.update is not None:
            step = step_of(rule_of_shard(job.update, self._layout.dtype, self._shard), slice(None))
            fits_kernel = step is not None
        if not fits_kernel:
            with np.errstate(all="ignore"):
                return self._run_in_numpy(call, job, arrays)
        handshake = self._host.handshake
        waiter = self._host.waiter
        header = handshake.next_header(call)
        is_finite, waited_s = self._run_native(
            self._native,
            arrays,
            step,
            job.finite,
            header,
            call.name,
            handshake.sequence,
            call.weight == 0,
            waiter.poll_s(),
            partial(self._compare_calls, call),
            self._wait,
        )
        waiter.waited_s += waited_s
        return is_finite

    def _compare_calls(self, call: Header) -> tuple[Sequence[float], float]:
        """For a kernel that has arrived, but has not found equal headers in time."""
        return self._weigh(self._host.handshake.enter(call, has_arrived=True))

    def _weigh(self, given: Sequence[float]) -> tuple[Sequence[float], float]:
        """Sets the weights to those that the ranks have passed, if any; also returns their sum."""
        if given:
            self.weights = scaled_weights(given)
        return self.weights, sum(self.weights)

    def _wait(self) -> None:
        """For a kernel that has arrived at a later barrier."""
        self._leaving_on_error(self._host.handshake.wait_for_host)

    def _leaving_on_error(self, work: Callable[[], object]) -> None:
        try:
            work()
        except BaseException as error:
            self._host.handshake.fail(error)
            raise

    def _run_in_numpy(self, call: Header, job: Job, arrays: Sequence[Array]) -> bool:
        topology, rank, board, handshake, _, scratch, _, _ = self._host
        route = self.route
        blocks = self._typed_blocks[(handshake.sequence + 1) % 2]
        if route is not Route.SHARED:
            stage(self._windows[0].staged, arrays, blocks[rank])
        self._weigh(handshake.enter(call))
        if call.weight is not None:
            job = job._replace(weights=self.weights)
        if route is Route.SMALL:
            return self._reduce_small(job, arrays, blocks)
        work = Reduction(job, topology, rank, self._count, self._layout.dtype, scratch)
        if route is Route.SHARED:
            self._leaving_on_error(partial(self._reduce_shared, work, arrays))
        else:
            self._leaving_on_error(partial(self._reduce_staged, work, arrays, blocks))
        return not (job.finite and board.any_found())

    def _reduce_small(self, job: Job, arrays: Sequence[Array], blocks: Sequence[Array]) -> bool:
        assert job.op is not None
        result = self._host.scratch.combine(job.op, blocks, job.weights)
        is_finite = not job.finite or all_finite(result)
        is_plain = is_finite and not job.mix and job.codec is None
        for array, _, in_block in self._windows[0].staged:
            if is_plain:
                arrays[array][...] = result[in_block]
            else:
                write(result[in_block], [arrays[array]], job)
        return is_finite

    def _reduce_shared(self, work: Reduction, buffers: Sequence[Array]) -> None:
        work.run(buffers)
        self._barrier(work)

    def _reduce_staged(
        self, work: Reduction, arrays: Sequence[Array], blocks: Sequence[Array]
    ) -> None:
        rank = self._host.rank
        for index, window in enumerate(self._windows):
            parts = [block[window.in_block] for block in blocks]
            # Copying several pieces takes less time than reducing each by itself.
            gathered = window.own if len(window.own) > 1 else []
            stage(gathered, arrays, blocks[rank])
            if len(window.own) == 1:
                parts[rank] = arrays[window.own[0].array][window.own[0].in_array]
            if window.own:
                work.reduce_chunk(window.in_buffer, parts)
            fetch(gathered, arrays, blocks[rank])
            for following in self._windows[index + 1 : index + 2]:
                stage(following.staged, arrays, blocks[rank])
            self._barrier(work)
            fetch(window.staged, arrays, blocks[rank])

    def _barrier(self, work: Reduction) -> None:
        self._host.board.show_found(not work.is_finite)
        self._host.handshake.host_barrier()

    @cached_property
    def _typed_blocks(self) -> list[list[Array]]:
        nbytes = self._layout.block_bytes(self._host.topology.size)
        dtype = self._layout.dtype
        return [[block[:nbytes].view(dtype) for block in blocks] for blocks in self._blocks]

    @cached_property
    def _windows(self) -> list[Window]:
        """On the route SMALL, one window in which the whole buffer is staged."""
        topology = self._host.topology
        starts = list(accumulate(self._layout.sizes, initial=0))
        if self.route is Route.SMALL:
            everything = slice(0, self._count)
            return [Window(pieces_of(starts, everything, 0), [], everything, everything)]
        length = self._layout.chunk_length(topology.size)
        windows = []
        for index in range(self._layout.windows):
            staged: list[Piece] = []
            for owner in range(topology.size):
                chunk = piece(topology.shard(self._count, owner), index, self._layout.windows)
                place = (index % 2 * topology.size + owner) * length
                if owner == self._host.rank:
                    in_block = slice(place, place + chunk.stop - chunk.start)
                    windows.append(Window(staged, pieces_of(starts, chunk, place), chunk, in_block))
                else:
                    staged += pieces_of(starts, chunk, place)
        return windows


def pieces_of(starts: Sequence[int], part: slice, place: int) -> list[Piece]:
    """Cuts a part of the buffer, which is at a place in a block, at the starts of its arrays."""
    pieces = []
    start = part.start
    shift = place - part.start
    while start < part.stop:
        array = bisect_right(starts, start) - 1
        stop = min(part.stop, starts[array + 1])
        in_array = slice(start - starts[array], stop - starts[array])
        pieces.append(Piece(array, in_array, slice(start + shift, stop + shift)))
        start = stop
    return pieces


def stage(pieces: Sequence[Piece], arrays: Sequence[Array], block: Array) -> None:
    for array, in_array, in_block in pieces:
        block[in_block] = arrays[array][in_array]


def fetch(pieces: Sequence[Piece], arrays: Sequence[Array], block: Array) -> None:
    for array, in_array, in_block in pieces:
        arrays[array][in_array] = block[in_block]
