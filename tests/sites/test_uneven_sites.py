"""Sites of different speed, with stalls, warm-ups and late starts, on a simulated clock.

``LOCALSGD_SEQUENCES=1000 .venv/bin/pytest -m long tests/sites/test_uneven_sites.py`` runs more.
"""

import os
import time

import numpy as np
import pytest

from localsgd import lr
from localsgd.sites import averager, waiting
from support.site_jobs import assert_once_per_epoch, entries, finish, merges, puppet, simulated
from support.watchdog import WAIT_S
from testbed.site_links import run_uneven_sites
from testbed.sites import Clock, Memory, Watched, run_together, tally


@pytest.mark.long
@pytest.mark.limit_s(3600)
@simulated
def test_the_run_ends_in_time_and_no_healthy_site_is_dropped():
    ratios = []
    for seed in range(int(os.environ.get("LOCALSGD_SEQUENCES", 50))):
        print("seed", seed)
        found = run_uneven_sites(seed)
        ratios.append(found.run_s / found.alone_s)
    # In a run of one or two periods, the transfers of a second site can take more than it saves.
    assert max(ratios) < 2 and np.quantile(ratios, 0.97) <= 1.3


def fast_and_slow(samples=60, **options):
    """Sites with steps of 1 and 50 seconds, until the fast one has taken over."""
    store, clock = Memory(), Clock()
    sites = [puppet(store, clock, samples, 1, it, period=10, **options) for it in (1.0, 50.0)]
    run_together(sites, clock, lambda: any(it.takeover for it in entries(store)) or clock.now > 99)
    return store, clock, *sites


@simulated
def test_a_fast_site_takes_over_the_last_samples_of_a_slow_one_which_gets_the_model(caplog):
    store, clock, fast, slow = fast_and_slow()
    finish([fast], clock)
    assert clock.now < 65
    finish([slow], clock)
    assert slow.params["seen"].tobytes() == fast.params["seen"].tobytes()
    assert_once_per_epoch(store, [fast.trained, slow.trained], fast.params["seen"])
    assert sum(bool(it.join) for it in entries(store)) == 2 and "dropped" not in caplog.text


@simulated
def test_a_site_whose_samples_were_taken_over_finishes_the_run_if_the_other_dies():
    store, clock, fast, slow = fast_and_slow()
    finish([slow], clock)
    assert slow.training.progress == 1 and len(slow.trained) == 2
    assert_once_per_epoch(store, [fast.trained, slow.trained], slow.params["seen"])
    assert sum(bool(it.takeover) for it in entries(store)) == 1


@pytest.mark.parametrize("number", [1, 2])
@simulated
def test_a_run_of_an_older_format_has_no_takeover(number, monkeypatch):
    monkeypatch.setattr(averager, "FORMAT", number)
    store, clock, *sites = fast_and_slow()
    finish(sites, clock)
    assert not any(it.takeover for it in entries(store))


@simulated
def test_sites_that_finish_at_about_the_same_time_keep_their_samples():
    store, clock = Memory(), Clock()
    finish([puppet(store, clock, 2000, 1, it, period=50) for it in (1.0, 1.1, 2.0, 5.0)], clock)
    assert not any(it.takeover for it in entries(store))


@simulated
def test_a_fast_site_is_no_outlier_among_slow_ones_in_a_warm_up():
    store, clock, rate = Memory(), Clock(), lr.linear(5000, 0.0)
    sites = [puppet(store, clock, 5000, 1, it, period=200, rate=rate) for it in (1.0, 20.0, 20.0)]
    for site in sites:
        # With the same gradient in all steps, an update is the sum of its rates.
        site._gradient = lambda _, grad=site.params.grad: grad.flat.fill(1)
    run_together(sites, clock, lambda: sites[0].training.rounds == 1)
    assert [len(it.took) for it in merges(store)] == [3]


@simulated
def test_an_update_with_samples_that_the_merger_has_not_seen_claimed_is_not_refused():
    store, clock = Memory(), Clock()
    merger, other = (puppet(store, clock, 400, 1, period=40) for _ in range(2))
    run_together([merger, other], clock, lambda: len(other.trained) == 1)
    run_together([other], clock, lambda: store.keys("updates"))
    merger.site._merger.gather(merger.site.ledger)
    assert not merger.site._merger.refused
    finish([merger, other], clock)
    assert_once_per_epoch(store, [merger.trained, other.trained], merger.params["seen"])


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
    monkeypatch.setattr(waiting, "_REPORT_S", 0.1)

    def silent(request, key, call):
        deadline_s = time.monotonic() + WAIT_S
        while not caplog.messages and time.monotonic() < deadline_s:
            time.sleep(0.01)
        return call()

    training, _ = tally(Watched(Memory(), silent), 4)
    with training:
        next(training.batches(4, 2))
    assert "s to read" in caplog.messages[0]
