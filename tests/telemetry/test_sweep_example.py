"""The example of a sweep, with the report that experiments.md shows."""

import re

import period_sweep

from cli.jobs import invoke
from localsgd import run_threads


def test_on_a_slow_link_the_longer_period_reaches_an_easy_target_first(tmp_path):
    def work(comm):
        for period in (1, 8):
            for seed in (1, 2):
                period_sweep.train(tmp_path / f"period-{period}/seed-{seed}", period, seed, 128)

    run_threads(2, work)
    options = ["--target", "1", "--network", "1Mbit/s,1s", "--out", tmp_path / "report.html"]
    code, said = invoke("report", tmp_path, *options)
    assert code == 0, said
    # A round of 9,610 parameters moves 38,440 bytes.
    assert re.search(r"period-1 +2 of 2 +64 +64 +2\.46 ", said)
    assert re.search(r"period-8 +2 of 2 +64 +8 +0\.308 .* best", said)
    assert "Seconds are predicted for 125 kB/s (1 Mbit/s) and a latency of 1 s" in said
