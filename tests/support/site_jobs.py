"""Jobs of ``SharedDiLoCo`` for tests: with real threads, or taking turns on a simulated clock."""

from __future__ import annotations

from collections import defaultdict
from concurrent.futures import ThreadPoolExecutor
from functools import wraps

import numpy as np

from localsgd import Arena, SharedDiLoCo, optim
from localsgd.sites import Client, Log, open_store
from testbed.sites import Puppet, accounts, count, off_main, run_together, tally

PLAIN = {"outer_lr": 1.0, "outer_momentum": 0.0, "compress": None}


def simulated(test):
    """For a test with ``Puppet``s."""
    return wraps(test)(lambda *args, **named: off_main(lambda: test(*args, **named)))


def puppet(store, clock, samples=64, batch=2, step_s=1.0, **options):
    training, params = tally(store, samples, **{"period": 4, **options})
    batches = training.batches(samples, batch)
    made = Puppet(training, batches, lambda indices: count(params, indices), clock, step_s)
    made.params = params
    return made


def finish(puppets, clock):
    limit = clock.now + 10_000
    run_together(
        puppets,
        clock,
        lambda: clock.now > limit or all(it.averager.rule.has_ended for it in puppets),
    )
    assert clock.now <= limit


def entries(store):
    if not open_store(store).keys("log"):
        return []
    return [entry for entry, _ in Log(Client(open_store(store)))]


def merges(store):
    return [entry.merge for entry in entries(store) if entry.merge]


def in_threads(*jobs):
    """The results of functions that run at the same time."""
    with ThreadPoolExecutor(len(jobs)) as pool:
        return [future.result() for future in [pool.submit(job) for job in jobs]]


def count_samples(comm, store, samples, batch, *, epochs=1, stop_after=None, **options):
    """A job that adds 1 to the parameter of each sample; returns these, and its own record."""
    params, trained = Arena({"seen": np.zeros(samples, np.float32)}, comm), defaultdict(list)
    with SharedDiLoCo(optim.SGD(params, lr=1.0), store, 4, **{**PLAIN, **options}) as training:
        for indices in training.batches(samples, batch, epochs=epochs):
            trained[training.site] += sum(comm.collect(indices.tolist()), [])  # noqa: RUF017
            count(params, indices)
            training.step()
            if training.steps == stop_after:
                break
    return params["seen"].copy(), trained


def assert_once_per_epoch(store, records, model=None, epochs=1):
    """Compares the log, and the model of sites of one rank, with the sites' own records."""
    trained = {site: samples for record in records for site, samples in record.items()}
    times, shares = accounts(open_store(store), trained)
    assert set(times.tolist()) == {epochs}
    if model is not None:
        # Sums of float32.
        np.testing.assert_allclose(model, shares, atol=1e-5)
