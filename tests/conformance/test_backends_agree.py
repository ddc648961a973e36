"""One layout gives one set of bits, whatever carries the messages."""

from __future__ import annotations

import hashlib
from typing import Any

import ml_dtypes
import numpy as np
import pytest

from localsgd.comm import BFLOAT16, Communicator, run_threads
from support.backends import Workers
from support.oracle import some_values
from support.watchdog import WAIT_S

pytestmark = pytest.mark.long


def digest(comm: Communicator) -> str:
    """Of what a rank holds after every kind of reduction."""
    found = hashlib.sha256()
    kinds: list[Any] = [np.float16, ml_dtypes.bfloat16, np.float32, np.float64]
    for dtype in kinds:
        for count in (1, 1001, 150_001):
            buffer = comm.allocate(count, dtype)
            for weight in (None, 1.0 + comm.rank):
                buffer[...] = some_values(comm.rank, count, dtype)
                comm.allreduce(buffer, "mean", weight=weight, mix=0.0)
                found.update(buffer.tobytes())
            comm.allreduce(buffer, "sum", codec=BFLOAT16)
            found.update(buffer.tobytes())
    return found.hexdigest()


def test_this_backend_gives_the_bits_of_threads(workers: Workers) -> None:
    def of_threads() -> str:
        found = run_threads(workers.size, digest, hosts=workers.hosts, deadline_s=WAIT_S)
        assert len(set(found)) == 1
        return found[0]

    def body(comm: Communicator) -> None:
        # Once for all: ranks that each have as many threads would only wait for each other.
        expected = comm.collect(of_threads() if comm.rank == 0 else None)[0]
        assert digest(comm) == expected

    workers.run(body)
