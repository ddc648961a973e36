"""On devices, ``AutoSGD`` chooses by itself, and tells computing from waiting."""

import json
import re

import pytest
import torch

from localsgd.cli.wrapping import settings_in
from support.accelerator import SIM, assert_same, simulated
from support.wrapped_jobs import Job, assert_no_fallback, fixed, run_forked

BACKGROUND = {"period": 8, "bits": 2, "fragments": 4, "delay": 2, "outer_momentum": 0.5}


def options(**given):
    return {"LOCALSGD_WRAP": json.dumps(given)}


@pytest.mark.skipif(torch.accelerator.device_count() < 4, reason="needs 4 devices")
@pytest.mark.parametrize(
    "form", [pytest.param("plain", marks=pytest.mark.ci), "device_id", "fused", "trainer"]
)
def test_it_chooses_local_steps_on_two_hosts_and_its_line_repeats_them_on_the_cpu(tmp_path, form):
    imports = [pytest.importorskip("transformers").__name__ + ".trainer"] * (form == "trainer")
    job = Job(
        ["first_job.py", form],
        tmp_path,
        options(waiting=0.002, debug=True, synchronous=False),
        "2+2",
    )
    run_forked([job], wrapped=True, imports=imports)
    # pytest shows it if the test fails.
    print(job.said)
    results = [job.result(name) for name in ("result.pt", "result-2.pt")]
    assert_no_fallback(job.said)
    for kind in ("probe of a mean between devices", "review after step", "a round that ends"):
        assert kind in job.said
    assert all(result["fall"] > 0.3 and result["foreign"].abs().max() > 0.01 for result in results)
    if SIM:
        settings = settings_in(re.findall(r"--settings '(.*)'", job.said)[-1])
        again = Job(["first_job.py", form, "cpu"], tmp_path, options(settings=settings), "2+2")
        run_forked([again], wrapped=True, imports=imports)
        assert_same(results, [again.result(name) for name in ("result.pt", "result-2.pt")])


def run(folder, program, variables, hosts="1+1"):
    run_forked([job := Job(["like_a_gpu.py", program], folder, variables, hosts)], wrapped=True)
    assert {*job.codes} == {0}, job.said
    return job


@simulated
def test_the_line_of_a_collective_that_each_local_step_waits_for_is_named(tmp_path):
    job = run(tmp_path, "slow_collective", fixed(period=8, bits=2))
    assert re.search(r"program's .*collective.* at \S+like_a_gpu", job.said)


@simulated
def test_the_first_mean_does_not_count_as_the_second_forward_pass(tmp_path):
    assert run(tmp_path, "slow_first_pass", options(synchronous=False)).result("result-0.pt") == 1


@simulated
@pytest.mark.ci
def test_a_device_that_waits_for_its_host_does_not_count_as_computing(tmp_path):
    assert (
        run(tmp_path, "slow_loader", options(synchronous=False)).result("result-0.pt") is not None
    )


@simulated
def test_it_does_if_the_host_never_runs_ahead(tmp_path):
    job = run(tmp_path, "reads_its_loss", options(debug=True, synchronous=False))
    assert job.result("result-0.pt") == {None}, job.said


@simulated
def test_groups_are_made_after_the_last_mean_and_in_no_timed_step(tmp_path):
    job = run(tmp_path, "slow_connection", options(waiting=0.001, synchronous=False), "2+1")
    longest_s, had_ended = job.result("result-0.pt")
    assert 0 < longest_s < 3 and had_ended == [True, True]


@simulated
def test_a_full_device_takes_local_steps_that_free_its_buckets(tmp_path):
    job = run(tmp_path, "full_device", options(settings={3: BACKGROUND}))
    assert job.result("result-0.pt") < 1


@simulated
def test_but_not_those_that_need_another_communicator(tmp_path):
    job = Job(["like_a_gpu.py", "full_device"], tmp_path, options(settings={3: BACKGROUND}), "2+1")
    run_forked([job], wrapped=True)
    assert job.codes == [1] * 3 and "need 703 MB more memory on the device of rank 0" in job.said
