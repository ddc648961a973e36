"""What a local step costs the thread that launches kernels."""

import pytest

from support.wrapped_jobs import SLOW_LINK, Job, assert_no_fallback, run_forked


@pytest.mark.long
@pytest.mark.ci
def test_a_local_step_adds_at_most_100_operations(tmp_path):
    """128 steps are a whole cycle of checked and unchecked rounds."""
    job = Job(["operations.py", "128", "128"], tmp_path, SLOW_LINK)
    run_forked([job], wrapped=True)
    assert 0 < job.result("result-0.pt") <= 100
    assert "every 8 steps" in job.said
    assert_no_fallback(job.said)
