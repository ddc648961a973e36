"""The real tuner in jobs with pauses, ramps, cycles and uneven ranks, against fixed settings."""

from dataclasses import replace

import numpy as np
import pytest

from support.invented_jobs import Job, alike, sorted_by_length

# The margin of 5 % against switching, and as much for probes and trials.
WELL = 1.1
MAIN = [pytest.mark.main]
CI = [pytest.mark.long, pytest.mark.ci]
LONG = [pytest.mark.long, pytest.mark.limit_s(1200)]


def last_setting(run):
    return replace(run.settings[-1], continues=False, equalizes=False)


@pytest.mark.parametrize(
    ("hosts", "exact_s", "steps"),
    [
        pytest.param(2, 12, [25], marks=MAIN),
        pytest.param(2, 12, range(40), marks=LONG),
        pytest.param(2, 1, range(12), marks=LONG),
        pytest.param(2, 0.05, range(6), marks=LONG),
        pytest.param(3, 30, range(36), marks=LONG),
    ],
)
def test_a_pause_in_any_step_of_the_trials_changes_nothing(hosts, exact_s, steps):
    calm = Job(np.ones((hosts, 60)), exact_s).run()
    for step in steps:
        seconds = np.ones((hosts, 60))
        seconds[(step + 1) % hosts, step] += 30
        paused = Job(seconds, exact_s).run()
        assert last_setting(paused) == last_setting(calm), step
        # After a long first step, exact gradients look affordable.
        first_s = exact_s if step == 0 else 0
        assert paused.ends_s[-1] <= WELL * (calm.ends_s[-1] + 30 + first_s), step


@pytest.mark.long
def test_slow_steps_at_the_start_do_not_count_as_recurring():
    """As with a compiler that meets new shapes."""
    job = Job(alike(0.3 + 30 * np.isin(range(100), [0, 1, 2, 6, 11, 25])), 6)
    assert job.run().kind == "local"


def slow_in_2_bits(until):
    """The probe of exact gradients does not see this."""
    return lambda step, setting: 8 if setting.bits == 2 and step < until else 1


@pytest.mark.main
def test_a_loser_whose_trial_met_a_stalled_link_gets_another_one():
    run = Job(np.ones((2, 170)), 3.8, slow_in_2_bits(until=10)).run(synchronous=True)
    assert run.settings[30].bits == 4 and run.kind == 2


@pytest.mark.long
def test_a_true_loser_is_tried_at_growing_intervals():
    run = Job(np.ones((2, 700)), 3.8, slow_in_2_bits(until=700)).run(synchronous=True)
    first, second, third = (step for step in run.switches if run.settings[step].bits == 2)
    assert third - second > 3 * (second - first) and run.kind == 4


@pytest.mark.long
def test_a_period_that_a_stalled_link_has_doubled_becomes_short_again():
    run = Job(np.ones((2, 400)), 12, lambda step, _: 10 if 8 < step < 45 else 1).run()
    assert [run.settings[step].period for step in (20, 60, -1)] == [8, 16, 8]


@pytest.mark.parametrize(
    ("first_s", "last_s"), [pytest.param(1, 16, marks=CI), pytest.param(16, 1, marks=LONG)]
)
def test_after_a_ramp_a_job_has_the_kind_of_steps_that_a_new_one_takes(first_s, last_s):
    job = Job(alike([*np.geomspace(first_s, last_s, 320), *[last_s] * 80]), 12)
    run = job.run()
    is_local = Job(alike([last_s] * 20), 12).run().kind == "local"
    assert bool(run.settings[20].period) != is_local == (run.kind == "local")
    assert run.cost <= WELL * job.best_fixed_cost()


@pytest.mark.parametrize(
    ("updates", "rollout_s"), [pytest.param(16, 40, marks=MAIN), pytest.param(64, 90, marks=CI)]
)
def test_rollouts_that_take_most_of_the_time_end_local_steps(updates, rollout_s):
    seconds = 0.02 + rollout_s * (np.arange(7 * updates) % updates == 0)
    run = Job(alike(seconds), 0.4).run()
    assert run.settings[12].period and run.kind != "local"


@pytest.mark.parametrize(
    ("group", "exact_s"),
    [
        pytest.param(25, 1, marks=CI),
        pytest.param(25, 20, marks=LONG),
        pytest.param(50, 120, marks=LONG),
    ],
)
def test_it_settles_if_batches_are_sorted_by_length(group, exact_s):
    job = Job(10 * sorted_by_length(400, group), exact_s)
    run = job.run()
    assert sum(step > 100 for step in run.switches) <= 2
    assert run.cost <= WELL * job.best_fixed_cost()


@pytest.mark.long
def test_ranks_that_wait_for_each_other_on_a_fast_link_keep_exact_gradients():
    assert not Job(np.random.default_rng(0).lognormal(0, 0.6, (3, 100)), 0.05).run().switches


@pytest.mark.long
@pytest.mark.parametrize("seed", range(12))
def test_a_job_with_noise_drift_saves_and_unequal_ranks_settles_near_the_best_setting(seed):
    random = np.random.default_rng(seed)
    hosts = random.choice([2, 2, 3])
    steps = np.arange(300)
    seconds = random.lognormal(0, random.uniform(0, 0.15), (hosts, len(steps)))
    seconds *= random.uniform(1, 1.3, (hosts, 1))
    seconds *= 1 + random.uniform(0, 0.15) * np.sin(steps / 100)
    seconds[0, 9 :: random.integers(50, 300)] += 20
    step_s = 10 ** random.uniform(-1.3, 0.5)
    job = Job(step_s * seconds, step_s * 10 ** random.uniform(-1.5, 1.8))
    run = job.run()
    assert run.cost <= WELL * job.best_fixed_cost(periods=(8, 16)) and len(run.switches) <= 6
