"""Each route and pattern between hosts has the bits of the formula, in the kernels and in numpy."""

from itertools import product

import numpy as np
import pytest

from localsgd import Arena, MismatchError, ModelAverager, every, outer, run_threads
from localsgd.comm import NotFiniteError, NoWeight
from localsgd.comm.chain import Chain
from localsgd.comm.reduction import Route, network
from localsgd.comm.reduction.network import Pattern
from localsgd.comm.transports import ThreadTransport
from support.oracle import same_bits, some_values, two_level_mean, two_level_sum

pytestmark = pytest.mark.usefixtures("arithmetic")

# The hosts, the number of float32 values, their memory, and what an unweighted mean takes.
CASES = [
    ("1+1", 1001, "chain", Route.SMALL, Pattern.WHOLE),
    ("0,2/1", 1001, "shared", Route.SMALL, Pattern.WHOLE),
    ("1+1", 20_001, "flat", Route.SMALL, Pattern.SWAP),
    ("2+2", 20_001, "chain", Route.SMALL, Pattern.SWAP),
    ("1+1+1", 20_001, "chain", Route.SMALL, Pattern.OWNERS),
    ("0,3/1,4/2,5", 20_001, "shared", Route.SMALL, Pattern.OWNERS),
    ("1+1", 300_001, "flat", Route.SHARED, Pattern.SWAP),
    ("2+1", 300_001, "shared", Route.SHARED, Pattern.SWAP),
    ("1+1", 300_001, "chain", Route.SHARED, Pattern.SWAP),
    ("1+2", 300_001, "chain", Route.STAGED, Pattern.SWAP),
    ("1+1+1", 300_001, "chain", Route.SHARED, Pattern.OWNERS),
    ("1+1+1", 300_001, "flat", Route.SHARED, Pattern.OWNERS),
    ("3+1+2", 300_001, "chain", Route.STAGED, Pattern.OWNERS),
    ("3+1+2", 5001, "chain", Route.SMALL, Pattern.LEADERS),
    ("+".join("1" * 8), 1001, "flat", Route.SMALL, Pattern.LEADERS),
    ("+".join("1" * 11), 9, "chain", Route.SMALL, Pattern.LEADERS),
    ("2+1+3+1+1+2+1+1+1+2", 5001, "chain", Route.SMALL, Pattern.LEADERS),
    ("0,9/1/2,10/3/4/5/6/7/8", 1001, "shared", Route.SMALL, Pattern.LEADERS),
    ("+".join("1" * 9), 40_001, "flat", Route.SMALL, Pattern.OWNERS),
    ("+".join("2" * 8), 40_001, "chain", Route.SMALL, Pattern.OWNERS),
    ("+".join("1" * 9), 300_001, "flat", Route.SHARED, Pattern.OWNERS),
    ("2+1+3+1+1+2+1+1+1+2", 40_001, "chain", Route.STAGED, Pattern.OWNERS),
]
EACH_CASE = pytest.mark.parametrize(
    "case", CASES, ids=lambda case: f"{case[0]}-{case[3].name}-{case[4].name}".lower()
)


@pytest.fixture(autouse=True)
def as_under_mpi(monkeypatch):
    """With several windows for the longest buffers."""
    monkeypatch.setattr(ThreadTransport, "delays_long_messages", True)
    monkeypatch.setattr(network, "STAGING_BYTES", 1 << 19)


def size_of(hosts):
    return hosts.count(",") + hosts.count("/") + 1 if "/" in hosts else sum(map(int, hosts[::2]))


def run(case, work, dtype="float32"):
    """Calls ``work(comm, values of all ranks, reduce)``; ``reduce`` returns this rank's result."""
    hosts, count, memory = case[:3]
    values = [some_values(rank, count, dtype) for rank in range(size_of(hosts))]

    def of_rank(comm):
        flat = comm.allocate(count, dtype) if memory == "shared" else np.empty(count, dtype)
        buffer = Chain(np.split(flat, [3, 3, count // 3])) if memory == "chain" else flat

        def reduce(own, op="mean", **options):
            flat[...] = own
            comm.allreduce(buffer, op, **options)
            return flat

        reduce.buffer = flat
        work(comm, values, reduce)

    run_threads(len(values), of_rank, hosts=hosts)


@pytest.mark.main
@EACH_CASE
def test_a_mean_takes_the_route_for_its_size_and_has_the_same_bits_each_time(case):
    def work(comm, values, reduce):
        for factor in (1, 2, 3):
            scaled = [own * np.float32(factor) for own in values]
            expected = two_level_mean(scaled, [1.0] * comm.size, comm.topology)
            assert same_bits(reduce(scaled[comm.rank]), expected)
        (layout,) = comm._planner.plans
        assert (layout.route, layout.pattern) == case[3:]

    run(case, work)


@EACH_CASE
@pytest.mark.parametrize("dtype", ["float16", "bfloat16", "float64"])
def test_the_values_of_ranks_without_a_weight_are_not_read(case, dtype):
    def work(comm, values, reduce):
        for weights in ([3.0, 5.0], [0.0, 2.0, 0.5], [1.0] + [0.0] * 5, [2.0], [3.0] * 6 + [0.7]):
            weights = (weights * comm.size)[: comm.size]
            own = values[comm.rank] if weights[comm.rank] else np.nan
            mean = reduce(own, weight=weights[comm.rank], finite=True)
            unit = [float(weight > 0) for weight in weights]
            scaled = unit if len({*weights} - {0.0}) == 1 else weights
            assert same_bits(mean, two_level_mean(values, scaled, comm.topology))
        with pytest.raises(NoWeight):
            reduce(values[comm.rank], weight=0.0)
        assert same_bits(reduce.buffer, values[comm.rank])

    run(case, work, dtype)


@EACH_CASE
@pytest.mark.parametrize("dtype", ["int16", "bfloat16"])
def test_a_sum_has_the_bits_of_the_formula(case, dtype):
    def work(comm, values, reduce):
        assert same_bits(reduce(values[comm.rank], "sum"), two_level_sum(values, comm.topology))

    run(case, work, dtype)


@EACH_CASE
def test_each_rank_keeps_its_values_where_the_mean_is_not_finite(case):
    def double(part, mean):
        assert np.isfinite(mean).all()
        mean *= 2

    def work(comm, values, reduce):
        places = [0, case[1] // 2, -1]
        own = values[comm.rank].copy()
        if comm.rank == 1:
            own[places] = np.nan, np.inf, -np.inf
        for update, mix in product((None, double), (0.0, 0.25)):
            with pytest.raises(NotFiniteError, match="3 NaN or infinite on rank 1, the first at"):
                reduce(own, finite=True, update=update, mix=mix)
            expected = two_level_mean(values, [1.0] * comm.size, comm.topology)
            expected *= 2 if update else 1
            expected += mix * (values[comm.rank] - expected)
            expected[places] = own[places]
            assert same_bits(reduce.buffer, expected)

    run(case, work)


@EACH_CASE
def test_a_mismatch_changes_no_buffer_and_leaves_no_message_behind(case):
    def work(comm, values, reduce):
        own = values[comm.rank]
        expected = two_level_mean(values, [1.0] * comm.size, comm.topology)
        for other_call in (comm.barrier, lambda: reduce(own, label="other")) * 2:
            reduce.buffer[...] = own
            with pytest.raises(MismatchError, match="all ranks must make the same call"):
                other_call() if comm.rank == 1 else reduce(own)
            assert same_bits(reduce.buffer, own)
            assert same_bits(reduce(own), expected)

    run(case, work)


@EACH_CASE
def test_a_round_passes_the_optional_barrier_of_another_rank(case):
    def work(comm, values, reduce):
        expected = two_level_mean(values, [1.0] * comm.size, comm.topology)
        for rank in range(comm.size):
            if comm.rank == rank:
                assert not comm.optional_barrier()
            assert same_bits(reduce(values[comm.rank]), expected)

    run(case, work)


@EACH_CASE
@pytest.mark.parametrize("dtype", ["float32", "bfloat16"])
def test_a_built_in_outer_step_has_the_bits_of_one_in_python(case, dtype):
    class Own(outer.SGD):
        def update(self, *args, **kwargs):
            return super().update(*args, **kwargs)

    def work(comm, values, _):
        results = []
        for kind in (outer.SGD, Own):
            arena = Arena([values[0]], comm, grad=False)
            averager = ModelAverager(every(1), comm, outer=kind(0.7, momentum=0.9, nesterov=True))
            averager.begin(arena)
            for _ in range(2):
                arena.flat[...] += values[comm.rank]
                averager.average_parameters(arena)
            arena.flat[5] = np.nan if comm.rank == 0 else 1.0
            with pytest.raises(NotFiniteError):
                averager.average_parameters(arena)
            assert comm.rank == 0 or arena.flat[5] == 1.0
            results.append(np.nan_to_num(arena.flat.astype(np.float32)))
        assert same_bits(*results)

    run(case, work, dtype)


@EACH_CASE
def test_ranks_need_not_agree_on_planned_rounds_or_on_their_arrays(case):
    def work(comm, values, _):
        flat = np.empty(case[1], np.float32)
        averager = ModelAverager(every(1), comm)
        params = np.split(flat, [7])
        for step in range(1, 7):
            weights = [1.0 + rank * (step in (3, 4)) for rank in range(comm.size)]
            if step in (3, 4):
                averager.record_samples(1 + comm.rank)
            flat[...] = values[comm.rank]
            if comm.rank == 1 and step > 1:
                weight = weights[1] if step >= 3 else None
                label = f"round after step {step}"
                comm.allreduce(flat, "mean", weight=weight, finite=True, label=label)
            else:
                if step > 4:
                    averager.record_samples(1)
                averager.average_parameters(params)
            assert same_bits(flat, two_level_mean(values, weights, comm.topology))

    run(case, work)
