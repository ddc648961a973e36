"""``wrap`` follows an optimizer that appears inside ``join()``, whatever it keeps in its groups."""

from __future__ import annotations

import pytest
import torch

from support.wrapped_jobs import Job, fixed, run_forked

pytestmark = pytest.mark.main

LOCAL = [
    *("new_optimizer_in_join", "new_optimizer_before_data_ends"),
    *("step_is_text", "step_of_each_value", "state_is_tensor", "rate_of_each_row"),
]
TOO_LATE = "new_optimizer_after_data_ends"


def run(folder, names, variables=None, *, wrapped=True):
    job = Job(["unusual_optimizers.py", *names], folder, variables or {})
    run_forked([job], wrapped=wrapped)
    return job


@pytest.mark.long
@pytest.mark.ci
def test_synchronous_steps_give_the_bits_of_ddp(tmp_path):
    names = [*LOCAL, TOO_LATE]
    ddp = run(tmp_path / "ddp", names, wrapped=False)
    job = run(tmp_path / "wrap", names, {"LOCALSGD_WRAP": '{"settings": {"1000": {"period": 4}}}'})
    for file in ("weights-0.pt", "weights-1.pt"):
        torch.testing.assert_close(job.result(file), ddp.result(file), rtol=0, atol=0)
    assert job.said.count("only some ranks have a new optimizer") == 1


def test_in_local_steps_rank_0_learns_what_only_the_other_host_sees(tmp_path):
    job = run(tmp_path, LOCAL, fixed(period=4))
    first, second = job.result("weights-0.pt"), job.result("weights-1.pt")
    torch.testing.assert_close(first, second, rtol=0, atol=0)
    # These weights start at about 0, and should become 1.
    assert all(weight.diagonal()[8:].mean() > 0.8 for weight in first.values())
    assert "in the end with a round every 4 steps" in job.said


def test_in_local_steps_a_new_optimizer_after_a_rank_has_left_is_refused(tmp_path):
    job = run(tmp_path, [TOO_LATE], fixed(period=4))
    assert all(job.codes)
    assert "make the optimizer between two join() blocks" in job.errors[1]
