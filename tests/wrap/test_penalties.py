"""A program that changes its weights after every step reaches the solution that it has with DDP."""

import pytest

from support.wrapped_jobs import SLOW_LINK, Job, run_forked, run_ported

# The minima of (w - 2)² / 2, with the penalty |w| / 2 or w² / 2.
SOLUTIONS = {"lasso": 1.5, "ridge": 1.0, "late_lasso": 1.5, "none": 2.0, "undone": 2.0}
SLOW = [pytest.mark.long, pytest.mark.ci]


@pytest.mark.parametrize(
    ("way", "hosts", "names"),
    [
        pytest.param("wrap", "1+1", ["lasso"], marks=pytest.mark.main),
        pytest.param("wrap", "2+1", ["ridge", "undone"], marks=SLOW),
        pytest.param("AutoSGD", "1+1", [*SOLUTIONS], marks=SLOW),
    ],
)
def test_a_penalty_keeps_its_strength(tmp_path, way, hosts, names):
    if way == "wrap":
        job = Job(["penalties.py", *names], tmp_path, SLOW_LINK, hosts)
        run_forked([job], wrapped=True)
    else:
        job = run_ported(way, "penalties", names, tmp_path)
    for name, weights in job.result("figures-0.pt").items():
        # Batches are random. At half the rate, the error is at least 0.33.
        assert weights.mean().item() == pytest.approx(SOLUTIONS[name], abs=0.03), name
    assert job.said.count("its own learning rate") == len({*names} - {"none", "undone"})
    assert "average their gradients" not in job.said and "start again" not in job.said
