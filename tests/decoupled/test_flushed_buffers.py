"""A flush of asynchronous training averages buffers."""

from __future__ import annotations

import numpy as np
import pytest

from localsgd import Arena, Buffers, DecoupledDiLoCo, Derived, optim, run_threads
from support.watchdog import WAIT_S


def training_of(comm, buffers):
    inner = optim.SGD(Arena({"w": np.zeros(1)}, comm), lr=0.1)
    return DecoupledDiLoCo(inner, 9, 1, buffers=buffers)


@pytest.mark.parametrize(("samples", "mean"), [(None, 6), ([9, 1], 2)])
def test_buffers_are_weighted_by_samples_or_steps_since_the_last_flush(samples, mean):
    """Workers with 0 and 8 take 1 and 3 steps."""

    def body(comm):
        buffers = Buffers({"mean": np.zeros(1), "count": np.array(0)}, comm=comm)
        training = training_of(comm, buffers)
        for steps in (5 - comm.rank, 1 + 2 * comm.rank):
            buffers["mean"], buffers["count"] = np.full(1, 8.0 * comm.rank), np.array(steps)
            for _ in range(steps):
                if samples:
                    training.record_samples(samples[comm.rank])
                training.step()
            training.flush()
        training.flush()
        return buffers["mean"].item(), buffers["count"].item()

    assert run_threads(2, body, deadline_s=WAIT_S) == [(mean, 3)] * 2


def test_the_remaining_workers_average_again_if_one_is_lost_meanwhile():
    """Rank 0 ends after the mean of 0, 2 and 4 was written; the mean of the others is 3."""

    def body(comm):
        me = comm.rank

        def twice(buffers):
            if me == 0:
                raise SystemExit
            return 2 * buffers["mean"]

        values = {"mean": np.full(1, 2.0 * me), "twice": np.zeros(1)}
        buffers = Buffers(values, {"twice": Derived(twice)}, comm, start="keep")
        training = training_of(comm, buffers)
        training.step()
        training.flush()
        return buffers["mean"].item(), buffers["twice"].item()

    found = run_threads(3, body, deadline_s=WAIT_S, fault_tolerant=True)
    assert [*filter(None, found)] == [(3, 6)] * 2


def test_the_mean_is_that_of_the_remaining_workers():
    def body(comm):
        training = training_of(comm, None)
        training.step()
        training.optim.arenas[0]["w"] += 2 * comm.rank
        if comm.rank == 0:
            raise KeyError
        return training.mean()["w"].item()

    assert [*filter(None, run_threads(3, body, deadline_s=WAIT_S, fault_tolerant=True))] == [3, 3]
