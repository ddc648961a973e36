"""A new optimizer after local steps gets the lower rate only as outer momentum builds up."""

import json

import pytest

from localsgd.tuning.schedule import AutoSchedule
from localsgd.tuning.setting import Setting
from support.wrapped_jobs import SLOW_LINK, Job, fixed, run_forked

ROUNDS = {
    "bits": 2,
    "outer_momentum": 0.75,
    "outer_ramp": 3,
    "lr_factor": 0.25,
    "compensated": True,
}


def run(folder, name, variables):
    run_forked([job := Job(["stages.py", name], folder, variables)], wrapped=True)
    return job


@pytest.mark.long
@pytest.mark.ci
def test_two_hosts_end_ahead_of_one_with_a_new_optimizer_in_each_epoch(tmp_path):
    together, alone = run(tmp_path, "short_epochs", SLOW_LINK).result()
    assert together < alone


def test_only_a_later_optimizer_of_the_same_parameters_starts_at_its_full_rate(tmp_path):
    rates = run(tmp_path, "rates_of_stages", SLOW_LINK).result()
    lower = rates["first"][0]
    assert lower < 0.5
    # The moves are differences of float32 weights.
    assert [*(each[0] for each in rates.values()), rates["second"][-1]] == pytest.approx(
        [lower, lower, 1, 1, lower, lower], rel=1e-3
    )


@pytest.mark.long
def test_given_settings_hold_from_the_first_step_of_each_stage(tmp_path):
    rates = run(tmp_path, "rates_of_stages", fixed(period=8, **ROUNDS)).result()
    assert [each[0] for each in rates.values()] == pytest.approx([0.25] * 5, rel=1e-3)


@pytest.mark.long
def test_the_log_does_not_promise_that_one_line_repeats_several_stages(tmp_path):
    _, later = run(tmp_path, "short_epochs", {}).said.split("no single --settings repeats it")
    assert "The settings of this stage:\n  --settings" in later and "To repeat" not in later


@pytest.mark.main
def test_the_tuners_rounds_count_from_its_switch_and_across_a_change_of_period():
    """After k rounds the momentum is k / (k + 3), and here the factor is 1 minus that."""
    plan = AutoSchedule(None, None)
    plan.follows_local_steps = True

    def factors(*steps):
        return pytest.approx([plan.inner_setting(step).lr_factor for step in steps])

    assert factors(0) == [1]
    plan.add(5, Setting(8, **ROUNDS))
    assert factors(5, 12, 13, 21) == [1, 1, 3 / 4, 3 / 5]
    plan.add(21, Setting(16, continues=True, **ROUNDS))
    assert factors(21, 37, 500) == [3 / 5, 3 / 6, 1 / 4]
    plan.reset_after = 500
    assert factors(500, 516) == [1, 3 / 4]


@pytest.mark.long
@pytest.mark.ci
@pytest.mark.parametrize("name", ["two_models", "penalty", "overflow", "skip_of_two_optimizers"])
def test_hosts_keep_learning_from_each_other(tmp_path, name):
    """A host by itself cannot get below 0.5."""
    run_forked([job := Job(["second_stage.py", name], tmp_path, SLOW_LINK)], wrapped=True)
    assert job.result() < 0.1


@pytest.mark.long
def test_an_overflow_on_one_host_spoils_no_stage_that_begins_synchronously(tmp_path):
    variables = {"LOCALSGD_WRAP": json.dumps({"settings": {4: {"period": 4}}})}
    run_forked([job := Job(["second_stage.py", "overflow"], tmp_path, variables)], wrapped=True)
    assert job.result() < 0.1
