"""The trainings under ``localsgd wrap`` of ``make test``; ``wrap/`` has the slow ones."""

import pytest

from support.wrapped_jobs import (
    SLOW_LINK,
    SYNCHRONOUS,
    Job,
    assert_like_ddp,
    assert_switches,
    fixed,
    run_forked,
    taught_share,
)

pytestmark = pytest.mark.main

LOCAL = {"blocking": fixed(period=4, bits=8), "by the rule": SLOW_LINK}
WRAPPED = {"synchronous": SYNCHRONOUS, "no rounds": fixed(period=1000), **LOCAL}


@pytest.fixture(scope="module")
def results(tmp_path_factory):
    def run(variables):
        job = Job(["own_loop_resumes.py", "2"], tmp_path_factory.mktemp("job"), variables, "1+1")
        run_forked([job], wrapped=bool(variables))
        return job.results()

    return {mode: run(variables) for mode, variables in {"ddp": {}, **WRAPPED}.items()}


@pytest.mark.parametrize("mode", LOCAL)
def test_an_unchanged_script_gives_the_weights_of_ddp_and_learns_in_local_steps(results, mode):
    assert_like_ddp(results["ddp"], results["synchronous"], results[mode])


def test_without_rounds_it_learns_nothing_from_the_other_host(results):
    """Only weight decay moves those weights."""
    for own, of_ddp in zip(results["no rounds"], results["ddp"], strict=True):
        assert abs(taught_share(own, of_ddp)) < 0.01


def test_each_setting_averages_the_gradients_of_its_ranks(tmp_path):
    assert_switches(tmp_path, "2+1")


def test_hosts_go_back_to_averaging_gradients_if_the_optimizer_undoes_rounds(tmp_path):
    job = Job(["interventions.py", "masters_in_attribute"], tmp_path, fixed(period=4))
    run_forked([job], wrapped=True)
    first, second = (job.result(f"figures-{rank}.pt")["masters_in_attribute"] for rank in range(2))
    assert first == second and first["error"] < 0.05
    assert "So from step 17 on, workers average their gradients" in job.said


def test_local_steps_have_the_rate_and_the_outer_momentum_of_their_setting(tmp_path):
    """A period moves the mean by 1.5. The momentum adds half of 1.5, and then half of 2.25."""
    job = Job(
        ["constant_gradient.py"], tmp_path, fixed(period=2, lr_factor=0.5, outer_momentum=0.5)
    )
    run_forked([job], wrapped=True)
    assert [job.result(f"result-{rank}.pt") for rank in range(2)] == [(4.875, 1.0)] * 2
