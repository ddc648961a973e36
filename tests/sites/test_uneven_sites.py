"""Sites of different speed, with stalls, warm-ups and late starts, on a simulated clock.

``LOCALSGD_SEQUENCES=1000 .venv/bin/pytest -m long tests/sites/test_uneven_sites.py`` runs more.
"""

import os
import random
import time

import numpy as np
import pytest

from localsgd import lr
from localsgd.sites import averager
from site_jobs import finish, merges, puppet, simulated
from testbed.sites import Clock, Memory, Puppet, Watched, accounts, count, run_together, tally
from watchdog import WAIT_S

LOST_AFTER_S = 60.0


def run_uneven_sites(seed):
    draw, store, clock = random.Random(seed), Memory(), Clock()
    period = draw.choice([10, 30])
    samples = period * draw.choice([1, 4, 12]) + draw.randrange(period)
    rate = draw.choice([None, lr.linear(samples // 2, 0.0)])
    fastest_s = draw.choice([0.1, 0.5, 1.0])
    speeds = [1, *(draw.choice([1, 2, 5, 10, 20]) for _ in range(draw.randint(1, 3)))]
    alone_s, sites, trained = samples * fastest_s, [], {}
    for index, slowness in enumerate(speeds):
        training, params = tally(store, samples, period=period, rate=rate)
        site = Puppet(
            training,
            training.batches(samples, 1),
            lambda indices, params=params: count(params, indices),
            clock,
            fastest_s * slowness,
        )
        start_s = draw.choice([0, draw.random() * alone_s]) if index else 0
        stall_s = draw.random() * alone_s
        site.stall = stall_s, stall_s + draw.choice([0, 0, LOST_AFTER_S / 3]) * bool(index)
        site.step_at, site.turn_at, site.is_stepping = start_s, start_s, False
        sites.append(site)
    while not sites[0].averager.has_ended:
        clock.now = min(min(it.step_at, it.turn_at) for it in sites)
        assert clock.now < 10_000, "the run does not end"
        for site in sites:
            if site.step_at <= clock.now:
                if site.is_stepping or not site.averager.lot.steps:
                    site.step()
                site.is_stepping = bool(site.averager.lot.steps) and not site.averager.has_ended
                site.step_at = clock.now + (site.step_s if site.is_stepping else fastest_s / 2)
                site.site.is_idle = not site.is_stepping
            is_woken = site.site.wake.is_set()
            if site.stall[0] <= clock.now < site.stall[1]:
                site.turn_at = site.stall[1]
            elif site.turn_at <= clock.now or is_woken:
                site.site.wake.clear()
                site.turn_at = clock.now + site.turn()
    for site in sites:
        assert len(site.trained) <= 1, "a site was dropped"
        trained |= site.trained
    assert not any(merge.refused for merge in merges(store))
    assert np.all(accounts(store, trained)[0] == 1)
    # At the end, the run waits for a stalled site, and for the few steps that a slow one holds.
    stalled_s = max(it.stall[1] - it.stall[0] for it in sites)
    assert clock.now <= 1.3 * alone_s + stalled_s + 10 * max(speeds) * fastest_s


@pytest.mark.long
@pytest.mark.limit_s(3600)
@simulated
def test_the_run_ends_in_time_and_no_healthy_site_is_dropped():
    for seed in range(int(os.environ.get("LOCALSGD_SEQUENCES", 25))):
        print("seed", seed)
        run_uneven_sites(seed)


@simulated
def test_a_site_that_never_finds_a_round_open_posts_for_the_next():
    store, clock = Memory(), Clock()
    fast, late = (puppet(store, clock, 600, lost_after_s=20.0) for _ in range(2))
    turn = late.turn
    late.turn = lambda: 0.5 if fast.site.number and fast.site.ledger.caller else turn()
    run_together([fast, late], clock, lambda: fast.training.rounds == 20)
    assert late.training.site == 2 and fast.site.ledger.member(2).samples > 20


@simulated
def test_a_site_without_data_calls_few_rounds_while_another_works():
    store, clock = Memory(), Clock()
    working = puppet(store, clock, 6, step_s=10.0, period=100)
    run_together([working], clock, lambda: working.training.steps == 1)
    finish([working, puppet(store, clock, 6, period=100)], clock)
    assert len(working.trained) == 1 and len(merges(store)) <= 3


@simulated
def test_a_run_whose_updates_have_all_grown_a_thousand_times_continues():
    store, clock = Memory(), Clock()
    site = puppet(store, clock, 200)
    run_together([site], clock, lambda: site.training.rounds == 2)
    site.training.param_groups[0]["lr"] = 900.0
    finish([site], clock)
    assert site.training.progress == 1 and sum(bool(it.refused) for it in merges(store)) <= 2


@simulated
def test_a_site_whose_link_is_too_slow_names_the_period_that_would_do(caplog):
    store, clock = Memory(), Clock()
    first = puppet(store, clock, 200)
    run_together([first], clock, lambda: first.training.rounds == 5)

    def slowly(request, key, call):
        clock.sleep(8.0 * key.startswith("merges"))
        return call()

    puppet(Watched(store, slowly), clock, 200).turn()
    (warning,) = [it for it in caplog.messages if "cannot keep up" in it]
    assert "downloading its result 8 s" in warning
    assert 16 <= int(warning.split("period=")[1].split(",")[0]) <= 24


def test_a_wait_for_a_store_that_does_not_answer_is_reported(caplog, monkeypatch):
    monkeypatch.setattr(averager, "_REPORT_S", 0.1)

    def silent(request, key, call):
        deadline_s = time.monotonic() + WAIT_S
        while not caplog.messages and time.monotonic() < deadline_s:
            time.sleep(0.01)
        return call()

    training, _ = tally(Watched(Memory(), silent), 4)
    with training:
        next(training.batches(4, 2))
    assert "s to read" in caplog.messages[0]
