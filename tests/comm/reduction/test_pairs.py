"""From 8 hosts on, small collectives travel in pairs; ``test_network.py`` has their bits."""

from collections import defaultdict

import numpy as np
import pytest

from localsgd import MismatchError, ModelAverager, codecs, every, outer, run_threads
from localsgd.comm import NotFiniteError
from localsgd.comm.transports import ThreadTransport
from localsgd.simulate import Cluster, Link, simulate
from support.oracle import same_bits, some_values, two_level_mean

pytestmark = pytest.mark.main

UNEVEN = [2, 1, 3, 1, 1, 2, 1, 1, 1, 2]


def recorded_messages(monkeypatch):
    """For each rank, the destinations of its messages."""
    dests = defaultdict(list)
    send = ThreadTransport.send

    def record(transport, data, dest, tag):
        dests[transport.rank].append(dest)
        return send(transport, data, dest, tag)

    monkeypatch.setattr(ThreadTransport, "send", record)
    return dests


@pytest.mark.parametrize(
    ("hosts", "ranks", "stages"),
    [
        (8, 1, 3),
        (8, 4, 3),
        (13, 2, 4),
        pytest.param(256, 1, 8, marks=pytest.mark.long),
    ],
)
@pytest.mark.parametrize("has_outer", [False, True])
def test_a_small_round_has_one_message_and_peer_per_stage(
    hosts, ranks, stages, has_outer, monkeypatch
):
    """With an outer step, as many messages gather the shards."""
    dests = recorded_messages(monkeypatch)

    def work(comm):
        params = [np.zeros(2400)]
        averager = ModelAverager(every(1), comm, outer=outer.SGD(1.0) if has_outer else None)
        averager.begin(params)
        for _ in range(2):
            params[0][...] = comm.rank
            averager.record_samples(1 + comm.rank % 2)
            dests[comm.rank].clear()
            averager.average_parameters(params)
        return list(dests[comm.rank]), params[0][0]

    size = hosts * ranks
    results = run_threads(size, work, hosts=[ranks] * hosts)
    assert max(len(sent) for sent, _ in results) == stages * (1 + has_outer)
    assert max(len(set(sent)) for sent, _ in results) == stages
    expected = np.average(range(size), weights=[1, 2] * (size // 2))
    assert [mean for _, mean in results] == [pytest.approx(expected)] * size


@pytest.mark.parametrize("hosts", range(8, 20))
@pytest.mark.parametrize("count", [100, 40_000])
def test_equal_models_stay_unchanged_and_others_get_the_same_bits(hosts, count):
    values = [some_values(rank, count, "float32") for rank in range(hosts)]
    values[0][0] = -0.0

    def work(comm):
        equal = values[0].copy()
        comm.allreduce(equal, "mean", weight=1.0 + comm.rank / 7)
        assert same_bits(equal, values[0])
        own = values[comm.rank].copy()
        comm.allreduce(own, "mean")
        assert same_bits(own, two_level_mean(values, [1.0] * hosts, comm.topology))

    run_threads(hosts, work, hosts=[1] * hosts)


def test_the_sum_of_nine_hosts_by_hand():
    """2^24 + 1 is no float32, so the order shows: the last two hosts are a pair."""
    values = [0, 0, 0, 0, 0, 0, -(2**24), 2**24, 1]

    def work(comm):
        own = np.array([values[comm.rank]], np.float32)
        comm.allreduce(own, "sum")
        return float(own[0])

    assert run_threads(9, work, hosts=[1] * 9) == [0.0] * 9


@pytest.mark.parametrize("count", [1001, 20_001])
def test_a_fault_tolerant_job_has_the_same_bits_with_direct_messages(count):
    values = [some_values(rank, count, "bfloat16") for rank in range(9)]

    def work(comm):
        assert len(comm._handshake.exchange.readers) == 8
        for weights in ([None] * 9, [3.0] * 6 + [0.0, 0.7, 5.0]):
            own = values[comm.rank].copy()
            comm.allreduce(own, "mean", weight=weights[comm.rank])
            counted = [1.0 if weight is None else weight for weight in weights]
            assert same_bits(own, two_level_mean(values, counted, comm.topology))

    run_threads(9, work, hosts=[1] * 9, fault_tolerant=True)


@pytest.mark.parametrize("dtype", [np.int8, np.float16, np.float64])
def test_a_broadcast_copies_any_bits_from_each_root(dtype):
    def bits_of(rank):
        return np.random.default_rng(rank).integers(0, 256, 8000, np.uint8).view(dtype)

    def work(comm):
        for root in range(comm.size):
            own = bits_of(comm.rank)
            comm.broadcast(own, root)
            assert same_bits(own, bits_of(root))

    run_threads(sum(UNEVEN), work, hosts=UNEVEN)


@pytest.mark.parametrize("length", [0, 30, 700, 5000])
def test_values_of_any_length_are_collected(length):
    def work(comm):
        assert comm.collect("é" * length + str(comm.rank)) == [
            "é" * length + str(rank) for rank in range(comm.size)
        ]

    run_threads(sum(UNEVEN), work, hosts=UNEVEN)


def test_a_compressed_mean_names_the_rank_with_nan():
    def work(comm):
        own = np.ones(5000, np.float32)
        own[7] = np.nan if comm.rank == 12 else 1
        with pytest.raises(
            NotFiniteError, match="1 NaN or infinite on rank 12, the first at index 7"
        ):
            comm.allreduce(own, "mean", codec=codecs.Int8(), finite=True)
        comm.barrier()

    run_threads(sum(UNEVEN), work, hosts=UNEVEN)


def test_any_rank_that_makes_another_call_is_named_before_anything_changes():
    def work(comm):
        for odd in range(comm.size):
            own = np.full(500, float(comm.rank))
            with pytest.raises(MismatchError, match=rf"rank {odd}: collect"):
                comm.collect("x" * 100) if comm.rank == odd else comm.allreduce(own, "mean")
            assert (own == comm.rank).all()

    run_threads(sum(UNEVEN), work, hosts=UNEVEN)


@pytest.mark.parametrize(("hosts", "latencies"), [(16, 4), (11, 5)])
def test_a_small_round_takes_one_latency_per_stage_as_the_planner_says(hosts, latencies):
    def work(comm):
        values = np.zeros(10)
        begin = comm.now()
        comm.allreduce(values, "mean")
        return begin, comm.now()

    network = "host=50GB/s,1us; wan=10Gbit/s,10ms"
    run = simulate(work, workers=hosts, hosts=f"{hosts}x1", network=network, step_time_s=0)
    begins, ends = zip(*run.results, strict=True)
    assert max(ends) - max(begins) <= 1.01 * latencies * 0.01
    planned = Cluster(hosts, 1, None, Link("wan", 10e9, 0.01)).round_of(10, np.float64)
    assert planned.seconds == pytest.approx(latencies * 0.01, rel=0.01)
