"""Hosts must agree on their checkpoint and their loss scale before they average gradients."""

import json

import pytest

from support.wrapped_jobs import SYNCHRONOUS, Job, run_forked

pytestmark = pytest.mark.main


def test_a_host_with_an_older_checkpoint_is_refused(tmp_path):
    job = Job(["unequal_hosts.py", "older_checkpoint"], tmp_path, SYNCHRONOUS)
    run_forked([job], wrapped=True)
    assert all(job.codes) and "at step 5 on rank 0, but at step 3 on rank 1" in job.said


def test_all_hosts_take_the_smallest_scale_after_local_steps(tmp_path):
    variables = {"LOCALSGD_WRAP": json.dumps({"settings": {0: {"period": 4}, 4: {}}})}
    job = Job(["unequal_hosts.py", "overflow"], tmp_path, variables)
    run_forked([job], wrapped=True)
    assert job.results() == [[[1024] * 3 + [512] * 5, 1.5], [[1024] + [512] * 7, 1.5]]
