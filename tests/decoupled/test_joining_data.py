"""A worker that joins asynchronous training continues in the data where the others are."""

from __future__ import annotations

import threading

import numpy as np
import pytest

from localsgd import Arena, DecoupledDiLoCo, RandomStreams, ShardSampler, optim, run_threads, solo
from localsgd.averagers.decoupled import admission
from localsgd.data import arrive, states_for_joining
from support.watchdog import WAIT_S


@pytest.mark.parametrize("before", [True, False])
def test_a_replacement_takes_the_shard_of_the_lost_worker(monkeypatch, before):
    """It creates its sampler and streams before the training, or after it."""
    monkeypatch.setattr(admission, "_HEARD_S", 0.0)
    has_joined = threading.Event()

    def body(comm):
        def data():
            return ShardSampler(30, 2, seed=0, comm=comm, shuffle=False), RandomStreams(0, comm)

        params, made = Arena({"a": np.zeros(1)}, comm), data() if before else None
        training = DecoupledDiLoCo(optim.SGD(params, lr=0.1), 4, 1, staleness=10**9)
        sampler, streams = made or data()
        own = streams.own.random()
        if comm.called is None:
            for _ in range(7):
                next(iter(sampler))
                streams.shared.random()
                training.step()
            training.flush()
            if comm.rank == 1:
                training.step()
                raise KeyError
        else:
            has_joined.set()
        has_joined.wait(WAIT_S)
        found = sampler.epoch, next(iter(sampler)).tolist(), streams.shared.random(), own
        training.flush()
        return found

    found = [
        *filter(None, run_threads(3, body, deadline_s=WAIT_S, fault_tolerant=True, respawn=True))
    ]
    epochs, batches, shared, own = zip(*found, strict=True)
    # An epoch has 5 steps of 6 samples.
    assert (epochs, sorted(batches)) == ((1, 1, 1), [[12, 15], [13, 16], [14, 17]])
    assert len(set(shared)) == 1
    assert len({*own, *run_threads(3, lambda comm: RandomStreams(0, comm).own.random())}) == 4


def test_an_additional_worker_reads_other_samples_than_all_shards():
    def body(comm):
        sampler = ShardSampler(100, 2, seed=0, comm=comm, shuffle=False)
        sampler.epoch, sampler.position = 3, 8
        return states_for_joining(comm)

    comm = solo()
    other, sampler = (ShardSampler(n, 2, seed=0, comm=comm, shuffle=False) for n in (7, 100))
    arrive(comm, run_threads(2, body)[0], worker=2, shard=None)
    # The shards read samples 8 to 11 now. Worker 2 is 23 of 100 samples ahead.
    assert (sampler.epoch, next(iter(sampler)).tolist()) == (3, [31, 33])
    assert (other.epoch, other.position) == (0, 0)
