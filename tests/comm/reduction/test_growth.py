"""What a mean needs as a job grows: its messages stay long, and its memory fits the model."""

from collections import defaultdict
from math import log2

import ml_dtypes
import numpy as np
import pytest

from localsgd import codecs, run_threads
from localsgd.comm.memory import share
from localsgd.comm.reduction import staging
from localsgd.comm.transport import SingleRequests
from localsgd.comm.transports import ThreadTransport
from localsgd.simulate import simulate
from support.oracle import same_bits, two_level_mean

pytestmark = pytest.mark.main


@pytest.mark.parametrize(
    ("layout", "dtype"),
    [([1] * 3, np.float64), ([1] * 12, np.float64), ([2] * 5, ml_dtypes.bfloat16)],
)
def test_messages_stay_long_on_many_hosts_but_need_no_handshake(layout, dtype, monkeypatch):
    ranks = sum(layout)
    rows = np.random.default_rng(0).random((ranks, 500_000), np.float32).astype(dtype)
    lengths = defaultdict(list)
    send = ThreadTransport.send

    def counted(transport, data, dest, tag):
        if data.nbytes > 1000:
            lengths[transport.rank].append(data.nbytes)
        return send(transport, data, dest, tag)

    def work(comm):
        values = rows[comm.rank].copy()
        comm.allreduce(values, "mean")
        return values, comm.topology

    # As under MPI.
    monkeypatch.setattr(ThreadTransport, "delays_long_messages", True)
    monkeypatch.setattr(ThreadTransport, "send", counted)
    results = run_threads(ranks, work, hosts="+".join(map(str, layout)))
    expected = two_level_mean(rows, [1.0] * ranks, results[0][1])
    assert all(same_bits(mean, expected) for mean, _ in results)
    assert len(lengths) == ranks
    for sent in lengths.values():
        assert np.mean(sent) >= 64_000
        assert max(sent) <= 128 << 10
        assert sum(sent) < 2 * rows[0].nbytes


def messages_of_a_mean(hosts, count, monkeypatch, **options):
    """For each simulated rank, the lengths of the messages that it sends for float32 values."""
    lengths = defaultdict(list)
    start = SingleRequests.start

    def counted(requests):
        _, sends = requests._posts
        lengths[requests._transport.rank] += [data.nbytes for data, _ in sends]
        start(requests)

    def work(comm):
        values = np.full(count, comm.rank % 2, np.float32)
        # The first mean may have to share memory.
        for _ in range(1 if comm.size == int(hosts.partition("x")[0]) else 2):
            lengths[comm.rank].clear()
            comm.allreduce(values, "mean", **options)

    monkeypatch.setattr(SingleRequests, "start", counted)
    number, _, ranks = hosts.partition("x")
    network = "host=50GB/s,1us; wan=10Gbit/s,50us"
    simulate(work, workers=int(number) * int(ranks), hosts=hosts, network=network, step_time_s=0)
    return list(lengths.values())


@pytest.mark.parametrize(("hosts", "ranks"), [(4, 1), (5, 1), (4, 4)])
def test_on_few_hosts_a_small_model_takes_two_messages_for_each_other_host(
    hosts, ranks, monkeypatch
):
    count = 25_600
    part_bytes = 4 * count // (hosts * ranks)
    of_ranks = messages_of_a_mean(f"{hosts}x{ranks}", count, monkeypatch)
    assert len(of_ranks) == hosts * ranks
    for sent in of_ranks:
        # The sums follow the headers of a host's ranks.
        assert sent == [24 * ranks + part_bytes] * (hosts - 1) + [part_bytes] * (hosts - 1)


@pytest.mark.parametrize(
    ("hosts", "count", "chunks"),
    [
        (4, 1_280_000, 6),
        (16, 1_280_000, 2),
        pytest.param(64, 640_000, 1, marks=[pytest.mark.long, pytest.mark.ci]),
        pytest.param(256, 320_000, 1, marks=pytest.mark.long),
    ],
)
def test_a_large_model_takes_two_messages_for_each_other_host_and_chunk(
    hosts, count, chunks, monkeypatch
):
    for sent in messages_of_a_mean(f"{hosts}x1", count, monkeypatch):
        tables = [24] * 3 if hosts == 4 else [24 << level for level in range(int(log2(hosts)))]
        # The first chunks leave between the stages of the headers.
        data = [length for length in sent if length not in tables]
        assert [length for length in sent if length in tables] == tables
        assert len(data) == 2 * chunks * (hosts - 1)
        assert sum(data) == 2 * (hosts - 1) * 4 * count // hosts


@pytest.mark.parametrize("hosts", [4, 16])
@pytest.mark.parametrize(
    "options",
    [{"weight": 2.0}, {"update": lambda part, mean: None}, {"codec": codecs.Int8()}],
    ids=lambda options: next(iter(options)),
)
def test_other_means_have_long_messages_too(hosts, options, monkeypatch):
    """A rank's part has at least 80 kB, even in 8 bits."""
    for sent in messages_of_a_mean(f"{hosts}x1", 1_280_000, monkeypatch, **options):
        headers = 3 if hosts == 4 else 4
        assert np.mean(sorted(sent)[headers:]) >= 40_000


@pytest.mark.parametrize("hosts", ["4", "2+2", "3+1"])
def test_the_shared_blocks_of_a_small_model_are_small(hosts, monkeypatch):
    requested = [0]

    def recorded(collect, topology, rank, nbytes):
        requested.append(nbytes)
        return share(collect, topology, rank, nbytes)

    def work(comm):
        values = np.full(10_000, float(comm.rank))
        comm.allreduce(values, "mean")
        assert (values == 1.5).all()

    monkeypatch.setattr(staging, "share", recorded)
    run_threads(4, work, hosts=hosts)
    assert 0 < max(requested) <= 4 * 80_000
