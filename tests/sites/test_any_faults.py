"""Sites on a store with faults, in an order that a seed chooses.

``LOCALSGD_SEQUENCES=500 .venv/bin/pytest -m long tests/sites/test_any_faults.py`` runs more seeds.
"""

import os
import random
from collections import Counter
from functools import partial

import numpy as np
import pytest

from localsgd.sites import Client, Log
from localsgd.sites import averager as averager_module
from localsgd.sites import site as site_module
from testbed.sites import Clock, Memory, Puppet, Watched, accounts, count, off_main, tally

SAMPLES, EPOCHS = 301, 2


class Killed(BaseException):
    pass


class World:
    """Any request may fail, lose its answer, be the last of its job, or take long."""

    def __init__(self, seed):
        self.random, self.store, self.clock = random.Random(seed), Memory(), Clock()
        self.jobs, self.alive, self.busy, self.happened = [], [], [], Counter()
        self.has_faults = True

    def happens(self, what, chance):
        found = self.has_faults and self.random.random() < chance
        self.happened[what] += found
        return found

    def around(self, request, key, call):
        if key.startswith("probes"):
            # A probe uses several threads.
            return call()
        if len(self.busy) < 3 and self.happens("others act meanwhile", 0.1):
            for _ in range(150 if self.happens("frozen", 0.03) else 4):
                self.act()
        if self.happens("error", 0.03):
            raise OSError("away")
        found = call()
        if self.happens("killed", 0.02 if request == "PUT" else 0.002):
            raise Killed
        if self.happens("answer lost", 0.03):
            raise OSError("no answer")
        if request == "GET" and found and self.happens("cut", 0.005):
            return found[: len(found) // 2]
        return found

    def start(self):
        store = Watched(self.store, self.around)
        training, params = tally(store, SAMPLES, period=4, lost_after_s=5.0)
        batches = training.batches(SAMPLES, self.random.randint(1, 5), epochs=EPOCHS, seed=3)

        def gradient(indices):
            count(params, indices)
            if self.happens("NaN", 0.005):
                params.grad["seen"][-1] = np.nan

        job = Puppet(training, batches, gradient, self.clock)
        job.params, job.site.client.outage_s = params, 60.0
        self.jobs.append(job)
        self.alive.append(job)

    def act(self):
        self.clock.now += self.random.random() / 4
        if self.happens("all gone", 0.001):
            self.alive.clear()
        if not self.alive or (len(self.alive) < 5 and self.happens("joins", 0.02)):
            self.start()
        job = self.random.choice(self.alive)
        if self.happens("leaves", 0.003):
            job.leave()
        if job in self.busy or self.random.random() < 0.5:
            job.step()
        else:
            self.busy.append(job)
            try:
                job.turn()
            except Killed:
                job.is_serving = None
            except RuntimeError as error:
                if "dropped from the run 3 times" not in str(error):
                    raise
                job.is_serving = None
            self.busy.pop()
        if job in self.alive and (job.is_serving is None or job.averager.rule.has_ended):
            self.alive.remove(job)


def train_with_faults(seed):
    world = World(seed)
    for _ in range(20_000):
        world.act()
        if any(job.training.merged_samples == SAMPLES * EPOCHS for job in world.jobs):
            break
    else:
        raise AssertionError("the run does not end")
    world.has_faults = False
    world.start()
    last = world.jobs[-1]
    last.turn()
    last.step()

    log, merged = Log(Client(world.store)), []
    lots = {}
    for entry, _ in log:
        for site, samples, _ in entry.merge.took if entry.merge else ():
            merged += lots[site][:samples]
        members = log.ledger.members.values()
        lots = {it.site: [p for part in it.lot for p in range(*part)] for it in members}
        free = [position for part in log.ledger.free for position in range(*part)]
        everywhere = merged + free + [position for lot in lots.values() for position in lot]
        assert sorted(everywhere) == list(range(SAMPLES * EPOCHS))

    trained = {site: steps for job in world.jobs for site, steps in job.trained.items()}
    times, shares = accounts(world.store, trained)
    assert times.tolist() == [EPOCHS] * SAMPLES
    # Sums of float32; the smallest share of a sample is a thousand times larger.
    np.testing.assert_allclose(last.params["seen"], shares, atol=1e-5)
    for job in world.jobs:
        if job.averager.rule.has_ended and job.training.progress == 1:
            assert job.params["seen"].tobytes() == last.params["seen"].tobytes()
    return world.happened


@pytest.fixture(autouse=True)
def _small_pieces(monkeypatch):
    monkeypatch.setattr(averager_module, "BLOCK", 64)
    monkeypatch.setattr(averager_module, "PIECE", 2)
    monkeypatch.setattr(site_module, "SNAPSHOT_EVERY", 3)


@pytest.mark.parametrize("seed", range(3))
def test_each_sample_is_in_one_place_and_in_the_model_once_per_epoch(seed):
    off_main(partial(train_with_faults, seed))


@pytest.mark.long
@pytest.mark.limit_s(3600)
def test_the_same_holds_for_many_seeds_with_every_kind_of_fault():
    seeds = range(3, 3 + int(os.environ.get("LOCALSGD_SEQUENCES", 30)))
    happened = Counter()
    for seed in seeds:
        print("seed", seed)
        happened.update(off_main(partial(train_with_faults, seed)))
    print(happened)
    assert min(happened.values()) >= 10
