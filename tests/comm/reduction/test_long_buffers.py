"""Exact reductions of long buffers take another route between hosts, with the same bits."""

import ml_dtypes
import numpy as np
import pytest

from localsgd import run_threads
from support.oracle import same_bits, two_level_mean

# Two whole batches and a short one.
NBYTES = (33 << 20) + 12


@pytest.mark.parametrize(
    ("hosts", "weights", "dtype", "is_shared"),
    [
        ("1+1", [1.0, 1.0], np.float32, True),
        ("1+1", [3.0, 1.0], ml_dtypes.bfloat16, False),
        ("1+1", [0.0, 2.0], np.float32, True),
        pytest.param("2+1", [1.0, 2.0, 4.0], np.float32, True, marks=pytest.mark.main),
        ("2+1", [1.0, 1.0, 1.0], np.float32, False),
        ("1+1+1", [1.0, 1.0, 1.0], np.float32, True),
    ],
)
def test_the_mean_has_the_bits_of_the_formula(hosts, weights, dtype, is_shared):
    shape = len(weights), NBYTES // np.dtype(dtype).itemsize
    rows = np.random.default_rng(0).random(shape, np.float32).astype(dtype)

    def work(comm):
        buffer = comm.allocate(shape[1], dtype) if is_shared else np.empty(shape[1], dtype)
        buffer[:] = rows[comm.rank]
        comm.allreduce(buffer, "mean", weight=weights[comm.rank])
        return buffer.copy(), comm.topology

    results = run_threads(len(weights), work, hosts=hosts)
    expected = two_level_mean(rows, weights, results[0][1])
    assert all(same_bits(mean, expected) for mean, _ in results)


def test_each_of_two_hosts_sends_the_buffer_once():
    def work(comm):
        comm.allreduce(np.ones(NBYTES // 4, np.float32), "mean")
        return comm.traffic.sent

    assert run_threads(2, work, hosts="1+1") == [NBYTES] * 2
