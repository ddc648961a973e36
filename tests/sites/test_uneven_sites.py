"""Sites of different speed, with stalls, warm-ups and late starts, on a simulated clock.

``LOCALSGD_SEQUENCES=1000 .venv/bin/pytest -m long tests/sites/test_uneven_sites.py`` runs more.
"""

import os
import time

import pytest

from localsgd.sites import waiting
from site_jobs import finish, merges, puppet, simulated
from testbed.site_links import run_uneven_sites
from testbed.sites import Clock, Memory, Watched, run_together, tally
from watchdog import WAIT_S


@pytest.mark.long
@pytest.mark.limit_s(3600)
@simulated
def test_the_run_ends_in_time_and_no_healthy_site_is_dropped():
    for seed in range(int(os.environ.get("LOCALSGD_SEQUENCES", 25))):
        print("seed", seed)
        found = run_uneven_sites(seed)
        assert found.run_s <= 1.3 * found.alone_s + found.allowance_s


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
