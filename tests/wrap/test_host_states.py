"""What hosts must have in common, and the messages that help with that."""

import json
import re

import pytest
import torch

from support.wrapped_jobs import SYNCHRONOUS, Job, fixed, run_forked

pytestmark = [pytest.mark.main, pytest.mark.ci]


def run(folder, name, variables):
    run_forked([job := Job(["host_states.py", name], folder, variables)], wrapped=True)
    return job


def test_rounds_copy_the_buffers_of_rank_0(tmp_path):
    first, second = run(tmp_path, "changes_a_buffer", fixed(period=4, buffer_period=4)).results()
    assert first == [1, 2, 3, 4, 5, 6, 7, 8]
    # DDP copies them in the first forward pass.
    assert second == [1, 11, 21, 4, 14, 24, 34, 8]


def test_hosts_that_resume_with_synchronous_steps_get_one_optimizer_state(tmp_path):
    torch.testing.assert_close(*run(tmp_path, "resumes", SYNCHRONOUS).results(), rtol=0, atol=0)


def test_so_do_those_with_their_own_hook_unless_it_keeps_their_gradients_apart(tmp_path):
    first, second = run(tmp_path, "resumes_with_own_hooks", {}).results()
    torch.testing.assert_close(first[:2], second[:2], rtol=0, atol=0)
    assert [int(state[0]["rank"]) for _, state in second] == [0, 0, 1]


def test_ranks_with_their_own_hook_keep_what_is_meant_to_differ(tmp_path):
    _, marks = run(tmp_path, "marks_with_own_hooks", {}).results()
    copied = [name for name, rank in marks.items() if rank == 0]
    assert copied == ["whole state", "join with allreduce_hook"]


@pytest.mark.long
def test_they_get_the_weights_of_rank_0_only_if_they_have_loaded_different_ones(tmp_path):
    gaps = run(tmp_path, "gaps_with_own_hooks", {}).result()
    assert {name: gap for name, gap in gaps.items() if gap} == {"post-local SGD": 1}


def test_the_advice_for_unmerged_steps_merges_them_without_another_kind_of_round(tmp_path):
    said = run(tmp_path, "ends_early", fixed(period=16)).said
    (step,) = re.findall(r"never merged.* add the entry (\d+): \{\} to this run's --settings", said)
    options = {"settings": {0: {"period": 16}, step: {}}}
    job = run(tmp_path, "ends_early", {"LOCALSGD_WRAP": json.dumps(options)})
    assert "never merged" not in job.said
    assert torch.equal(*job.results())


@pytest.mark.long
def test_a_collective_of_the_backward_pass_is_named_by_a_line_of_the_program(tmp_path):
    said = run(tmp_path, "gathers_gradients", fixed(period=16)).said
    assert re.search(r"own collectives, most of all at \S+host_states.py:\d+", said), said
