"""What a local step costs the thread that launches kernels."""

import pytest

from support.wrapped_jobs import SLOW_LINK, Job, assert_no_fallback, run_forked


@pytest.mark.long
@pytest.mark.ci
@pytest.mark.parametrize(("options", "most"), [(["as on a GPU"], 100), ([], 50)])
def test_a_local_step_adds_few_operations(tmp_path, options, most):
    """128 steps are a whole cycle of checked and unchecked rounds."""
    job = Job(["operations.py", "128", "128", *options], tmp_path, SLOW_LINK)
    run_forked([job], wrapped=True)
    assert 0 < job.result("result-0.pt") <= most
    assert "every 8 steps" in job.said
    assert_no_fallback(job.said)
