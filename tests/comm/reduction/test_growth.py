"""What a mean needs as a job grows: its messages stay long, and its memory fits the model."""

from collections import defaultdict

import ml_dtypes
import numpy as np
import pytest

from localsgd import run_threads
from localsgd.comm.memory import share
from localsgd.comm.reduction import staging
from localsgd.comm.transports import ThreadTransport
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
