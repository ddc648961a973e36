"""Each route of a ``ReductionPlan`` has the bits of the formula, in the kernels and in numpy."""

import numpy as np
import pytest

from localsgd import run_threads
from localsgd.comm import NotFiniteError, NoWeight, native
from localsgd.comm.chain import Chain
from localsgd.comm.reduction import Route, staging
from localsgd.comm.reduction.plan import Layout
from support.oracle import same_bits, shifted_mean, some_values

pytestmark = pytest.mark.usefixtures("arithmetic")

RANKS = 3
ROUTES = pytest.mark.parametrize(
    ("route", "windows"),
    [(Route.SMALL, 1), (Route.SHARED, 1), (Route.STAGED, 1), (Route.STAGED, 2), (Route.STAGED, 7)],
    ids=["small", "shared", "one window", "two windows", "many windows"],
)
# The last needs staging blocks, and the others fit the board.
SIZES = [(1,), (2,), (0,), (0, 5, 0, 0, 1, 0), (17, 1, 1, 64, 3), (1001,), (3, 70_001, 2)]


class Buffer:
    """Arrays of these sizes, which the group reduces on the given route whatever their length."""

    def __init__(self, comm, route, windows, sizes, dtype):
        self.comm = comm
        count = sum(sizes)
        if route is Route.SHARED:
            self.flat = self.given = comm.allocate(count, dtype)
        else:
            self.flat = np.empty(count, dtype)
            self.given = Chain(np.split(self.flat, np.cumsum(sizes)[:-1]))
        sizes = (count,) if route is Route.SHARED else sizes
        self.layout = Layout(route, sizes, self.flat.dtype, windows)

    def average(self, values, **options):
        self.flat[...] = values
        planner = self.comm._planner
        planner.layout_of = lambda *args, **kwargs: self.layout
        try:
            self.comm.allreduce(self.given, "mean", **options)
        finally:
            del planner.layout_of
        assert (planner.plans[self.layout]._native is None) == (native.kernels is None)
        return self.flat


def values_of_ranks(sizes, dtype, seed=0):
    return [some_values(rank, sum(sizes), dtype, seed=seed) for rank in range(RANKS)]


def sizes_for(route):
    """Small values must fit the board, and an empty buffer is never in shared memory."""
    if route is Route.SMALL:
        return SIZES[:-1]
    return [sizes for sizes in SIZES if sum(sizes) or route is not Route.SHARED]


@pytest.mark.parametrize("ranks", [2, 3, 8])
def test_the_largest_small_buffer_fits_the_board(ranks):
    """With one barrier, it needs the two slots; a staging block would be overwritten too early."""

    def work(comm):
        comm.allreduce(np.zeros(comm._small_bytes // 4, np.float32), "mean")
        assert [layout.route for layout in comm._planner.plans] == [Route.SMALL]
        assert not comm._staging.blocks

    run_threads(ranks, work)


def test_staging_blocks_that_cannot_grow_take_more_windows(monkeypatch, caplog):
    share = staging.share

    def share_little(collect, topology, rank, nbytes):
        if nbytes > 1 << 17:
            raise MemoryError("no room")
        return share(collect, topology, rank, nbytes)

    def work(comm):
        for count in (20_000, 300_001, 20_000):
            values = values_of_ranks((count,), "float32")
            expected = shifted_mean(values, [1] * RANKS)
            comm.allreduce(values[comm.rank], "mean")
            assert same_bits(values[comm.rank], expected)

    monkeypatch.setattr(staging, "share", share_little)
    run_threads(RANKS, work)
    assert caplog.text.count("memory is not shared, which makes averaging slower: no room") == 1


@ROUTES
def test_each_run_of_a_plan_gives_the_weighted_mean(route, windows):
    def work(comm, sizes, dtype):
        buffer = Buffer(comm, route, windows, sizes, dtype)
        for seed, weights in enumerate([None, (3, 1, 7), None, (0, 2, 5), (0, 0, 4), (1, 1, 1)]):
            values = values_of_ranks(sizes, dtype, seed)
            weight = None if weights is None else weights[comm.rank]
            mean = buffer.average(values[comm.rank], weight=weight, finite=True)
            assert same_bits(mean, shifted_mean(values, weights or [1] * RANKS)), (sizes, weights)

    for sizes in sizes_for(route):
        for dtype in ("float32", "float64", "bfloat16"):
            run_threads(RANKS, work, sizes, dtype)


@ROUTES
def test_nan_of_a_rank_with_the_weight_0_is_not_read(route, windows):
    def work(comm):
        values = values_of_ranks((30, 71), "float32")
        values[0][...] = np.nan
        buffer = Buffer(comm, route, windows, (30, 71), "float32")
        mean = buffer.average(values[comm.rank], weight=comm.rank, finite=True)
        assert same_bits(mean, shifted_mean(values, [0, 1, 2]))

    run_threads(RANKS, work)


@ROUTES
def test_weights_that_are_all_0_change_nothing(route, windows):
    def work(comm):
        values = values_of_ranks((30, 71), "float32")
        buffer = Buffer(comm, route, windows, (30, 71), "float32")
        with pytest.raises(NoWeight):
            buffer.average(values[comm.rank], weight=0)
        assert same_bits(buffer.flat, values[comm.rank])
        assert same_bits(buffer.average(values[comm.rank]), shifted_mean(values, [1] * RANKS))

    run_threads(RANKS, work)


@ROUTES
def test_nan_is_an_error_on_all_ranks_if_the_mean_must_be_finite(route, windows):
    def work(comm):
        buffer = Buffer(comm, route, windows, (30, 71), "float32")
        for index in (0, 50, 100):
            values = values_of_ranks((30, 71), "float32")
            values[1][index] = np.nan
            expected = shifted_mean(values, [1] * RANKS)
            np.testing.assert_array_equal(buffer.average(values[comm.rank]), expected)
            with pytest.raises(NotFiniteError) as caught:
                buffer.average(values[comm.rank], finite=True)
            assert list(caught.value.ranks) == [1]
            # Where the mean is not finite, each rank keeps its own value.
            expected[index] = values[comm.rank][index]
            np.testing.assert_array_equal(buffer.flat, expected)
        assert not buffer.average(0.0, finite=True).any()

    run_threads(RANKS, work)
