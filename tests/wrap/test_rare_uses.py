"""Rare uses of DDP and FSDP under ``wrap``, with constant gradients.

On hosts of 2+1 ranks, a step of DDP adds 2 to a weight. A local step at half the rate adds 0.75 on
the first host and 1.5 on the second, and so 1 to the mean of the ranks.
"""

import pytest

from support.marked import needs_torch
from support.sharded_jobs import MODES
from support.wrapped_jobs import Job, fixed, run_forked

pytestmark = [pytest.mark.long, pytest.mark.ci]

HALF_RATE = fixed(period=4, lr_factor=0.5, compensated=True)
LOCAL = [
    *("plain", "join_that_throws", "private_group", "disabled_scaler", "zero_after_local_pass"),
    *("closure_that_communicates", "nan_in_first_pass", "join_while_rounds_pause"),
    *("write_after_skipped_round", "parameters_in_groups"),
]
REASONS = {
    "mixed_precision": "it has mixed_precision=",
    "delayed_all_reduce": "it has delay_all_reduce_named_params=",
    "sharded_parameter": "its parameters are sharded",
    "buffer_hook": "it has a communication hook for buffers",
    "optimizer_in_backward": "its optimizer steps during the backward pass",
    "join_of_two_models": "it is one of several objects in a Join",
    "first_optimizer_in_join": "it has no optimizer in join()",
    # Last, since it changes torch's global options.
    "python_reducer": "its gradients are averaged in compiled code",
}


def run(folder, variables, hosts, *names):
    run_forked([job := Job(["rare_uses.py", *names], folder, variables, hosts)], wrapped=True)
    return job


def of_ranks(job, name):
    return [job.result(f"result-{rank}.pt")[name] for rank in range(len(job.codes))]


@pytest.fixture(scope="module")
def job(tmp_path_factory):
    return run(tmp_path_factory.mktemp("rare"), HALF_RATE, "2+1", *LOCAL, *REASONS)


@pytest.mark.parametrize("name", REASONS)
def test_a_wrapper_that_is_left_to_torch_takes_three_steps_of_ddp(job, name):
    assert of_ranks(job, name) == pytest.approx([6] * 3)
    assert REASONS[name] in job.said


def test_a_single_process_keeps_its_rate(tmp_path):
    assert of_ranks(run(tmp_path, HALF_RATE, "1", "plain"), "plain") == [3]


@pytest.mark.parametrize("name", ["averager_of_torch", "averager_of_localsgd"])
def test_the_log_says_once_that_the_programs_averager_still_runs(job, tmp_path, name):
    message = "own model averager still runs"
    averaging = run(tmp_path, HALF_RATE, "1+1", name)
    # Three steps at half the rate, with the mean of 1 and 2.
    assert of_ranks(averaging, name) == [2.25] * 2
    assert averaging.said.count(message) == 1 and message not in job.said


def test_a_hook_stays_if_there_is_no_optimizer(tmp_path):
    name = "hook_without_optimizer"
    assert of_ranks(run(tmp_path, fixed(bits=2), "1+1", name), name) == [3 * (1 + 2)] * 2


def test_an_optimizer_that_ends_local_steps_gets_the_mean_of_the_last_pass(job):
    assert of_ranks(job, "zero_after_local_pass") == pytest.approx([1 + 1 + 2] * 3)


@pytest.mark.parametrize("name", ["plain", "join_that_throws", "parameters_in_groups"])
def test_local_steps_have_the_mean_gradient_of_a_host(job, name):
    assert of_ranks(job, name) == [2.25, 2.25, 4.5]


def test_a_group_that_rounds_do_not_share_keeps_its_rate(job):
    assert of_ranks(job, "private_group") == [(0.75, 1), (0.75, 1), (1.5, 1)]


@pytest.mark.parametrize("name", ["disabled_scaler", "closure_that_communicates"])
def test_local_steps_continue_after_the_round_of_step_4(job, name):
    assert of_ranks(job, name) == pytest.approx([4.75, 4.75, 5.5])


def test_a_host_that_skips_its_first_step_after_nan_does_not_miss_the_round(job):
    assert of_ranks(job, "nan_in_first_pass") == pytest.approx([(3 + 3 + 4.5) / 3] * 3)


@pytest.mark.parametrize("use", ["resumed_from_nan", "resumed_from_nan_with_a_scaler"])
@pytest.mark.parametrize("is_local", [True, False])
def test_a_job_that_begins_with_nan_on_all_hosts_fails(tmp_path, use, is_local):
    failed = run(tmp_path, HALF_RATE if is_local else {}, "1+1", use)
    assert all(failed.codes) and "first step begins with NaN in weight" in failed.said


def test_a_job_may_begin_with_nan_in_a_weight_that_it_does_not_use(tmp_path):
    assert of_ranks(run(tmp_path, HALF_RATE, "1+1", "unused_nan"), "unused_nan") == [1.5, 3]


def test_the_round_of_a_skipped_step_is_not_added_to_weights_that_were_loaded_since(job):
    assert of_ranks(job, "write_after_skipped_round") == [100.75, 100.75, 101.5]


def test_a_join_ends_with_the_mean_even_while_rounds_pause(job):
    assert of_ranks(job, "join_while_rounds_pause") == pytest.approx([1] * 3)
    assert "so rounds pause" in job.said


@pytest.fixture(scope="module")
def sharded(tmp_path_factory):
    names = "divide_factor", "own_optimizer_on_shards"
    return run(tmp_path_factory.mktemp("sharded"), MODES["local"], "2+2", *names)


@needs_torch("2.13")
def test_the_divide_factor_of_fsdp2_applies_to_the_sum_of_all_hosts(sharded):
    assert of_ranks(sharded, "divide_factor") == [(1 + 2 + 3 + 4) / 8] * 4


@needs_torch("2.13")
def test_an_untested_optimizer_on_shards_gets_equal_gradients(sharded):
    assert of_ranks(sharded, "own_optimizer_on_shards") == [2.5] * 4
    assert "OwnSGD is untested on shards" in sharded.said
