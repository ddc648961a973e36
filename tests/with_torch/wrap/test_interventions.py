"""Local steps with the rule's outer momentum do not ruin what trains with DDP."""

from __future__ import annotations

import re

import pytest

from wrapped_jobs import PROGRAMS, SLOW_LINK, Job, fixed, run_forked

# The first test waits for all jobs.
pytestmark = [pytest.mark.long, pytest.mark.limit_s(1200)]

NAMES = re.findall(r"^@program\ndef (\w+)", (PROGRAMS / "interventions.py").read_text(), re.M)
RESTARTED = {
    *("relora", "checkpoint_after_spike", "search_for_rate", "shrink_and_perturb"),
    *("lookahead_by_hand", "best_model_then_unfrozen", "recovery_from_nan", "nan_on_one_host"),
}
# Without the other host, the error stays above 0.6. In these two, each host keeps a part of the
# model that no round reaches: its merged adapters, or its slow weights.
LIMITS = {"relora": 0.3, "lookahead_by_hand": 0.3}


def run(folder, variables, *names, hosts="2"):
    run_forked([job := Job(["interventions.py", *names], folder, variables, hosts)], wrapped=True)
    return job


@pytest.fixture(scope="module")
def job(tmp_path_factory):
    return run(tmp_path_factory.mktemp("interventions"), SLOW_LINK)


def of_ranks(job, name, figure):
    return [job.result(f"figures-{rank}.pt")[name][figure] for rank in range(len(job.codes))]


def said_in(job, name):
    return job.errors[0].partition(f"== {name}\n")[2].partition("== ")[0]


@pytest.mark.parametrize("name", NAMES)
def test_rank_0_learns_what_only_the_other_host_sees(job, name):
    assert of_ranks(job, name, "error")[0] < LIMITS.get(name, 0.05)


def test_it_does_not_without_rounds(tmp_path):
    job = run(tmp_path, fixed(period=1000), "decay_by_hand")
    assert of_ranks(job, "decay_by_hand", "error")[0] > 0.6


def test_rounds_start_again_only_after_large_writes_and_nan(job):
    assert {name for name in NAMES if "rounds start again" in said_in(job, name)} == RESTARTED


def test_nan_does_not_reach_the_other_host(job):
    assert of_ranks(job, "nan_on_one_host", "has_seen_nan") == [True, False]
    assert "the weights of rank 0 had NaN" in said_in(job, "nan_on_one_host")


@pytest.mark.parametrize(
    ("name", "reason"),
    [
        ("dual_averaging", "DualAveraging computes the weights from its own state"),
        ("master_weights", "WithMasters computes the weights from its own state"),
        ("optimizer_that_communicates", "ByOwner communicates in its step"),
    ],
)
def test_an_optimizer_that_needs_equal_gradients_gets_them(job, name, reason):
    assert f"sends all gradients, since {reason}" in said_in(job, name)


def test_other_optimizers_take_local_steps_and_keep_what_they_write(job):
    assert job.said.count("is not replaced") == 3
    assert of_ranks(job, "optimizer_without_rate", "count") == [120, 120]


@pytest.mark.parametrize(
    ("name", "figure"),
    [("master_weights_later", "weights"), ("schedule_free", "z"), ("frozen_later", "bias")],
)
def test_ranks_agree_on(job, name, figure):
    first, second = of_ranks(job, name, figure)
    assert first == second


def test_all_ranks_get_the_buffers_of_rank_0(job):
    assert of_ranks(job, "codebook", "codes") == of_ranks(job, "codebook", "drawn")[:1] * 2
    assert of_ranks(job, "pruned_by_torch", "masked") == [120, 120]


def test_rounds_leave_what_the_optimizer_leaves(job):
    assert of_ranks(job, "pruned_zeros", "masked") == [120, 120]
    assert of_ranks(job, "rate_of_zero", "has_moved") == [False, False]
    assert of_ranks(job, "clamp_in_hook", "least") == [0, 0]
    assert of_ranks(job, "frozen_later", "later") == of_ranks(job, "frozen_later", "bias")


def test_blocking_rounds_between_unequal_hosts_are_protected_too(tmp_path):
    names = "checkpoint_after_spike", "nan_on_one_host", "pruned_zeros"
    setting = fixed(period=8, bits=2, outer_momentum=0.6, beta1=0.5)
    job = run(tmp_path, setting, *names, hosts="2+1")
    assert all(max(of_ranks(job, name, "error")) < 0.05 for name in names)
    assert of_ranks(job, "nan_on_one_host", "has_seen_nan") == [True, True, False]
    assert of_ranks(job, "pruned_zeros", "masked") == [120] * 3
