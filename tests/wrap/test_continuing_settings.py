"""The safeguards still hold across a switch that keeps the anchor and the outer momentum."""

import json

import pytest

from support.wrapped_jobs import Job, run_forked, run_ported

pytestmark = pytest.mark.long

FIRST = {"period": 8, "bits": 8, "delay": 2, "direct": True, "outer_momentum": 0.3}
# The first program goes back to its checkpoint after step 73, before the next round.
CHANGES = {0: {}, 20: {"bits": 2}, 74: {"period": 6, "delay": 1}, 100: {"bits": 2, "delay": 0}}
SETTINGS = {step: {**FIRST, **change, "continues": True} for step, change in CHANGES.items()}
NAMES = ["checkpoint_after_spike", "pruned_zeros"]


@pytest.mark.parametrize("way", ["wrap", "AutoSGD"])
def test_a_write_before_it_restarts_the_rounds_and_pruned_zeros_stay(tmp_path, way):
    if way == "wrap":
        variables = {"LOCALSGD_WRAP": json.dumps({"settings": SETTINGS})}
        job = Job(["interventions.py", *NAMES], tmp_path, variables, "2+1")
        run_forked([job], wrapped=True)
    else:
        job = run_ported(way, "interventions", NAMES, tmp_path, SETTINGS)
    figures = job.result("figures-0.pt")
    assert all(figures[name]["error"] < 0.05 for name in NAMES), figures
    assert figures["pruned_zeros"]["masked"] == 120
    assert job.said.count("rounds start again") == 1
