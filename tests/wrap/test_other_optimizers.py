"""Optimizers that cannot take local steps get compressed gradients."""

import json

import pytest
import torch

from support.wrapped_jobs import REHEARSAL, SLOW_LINK, Job, fixed, run_forked

pytestmark = [pytest.mark.main, pytest.mark.ci]


def run(folder, variables, *names, hosts="2"):
    """Asserts that all ranks have one model, which has learned from both hosts."""
    run_forked(
        [job := Job(["other_optimizers.py", *names], folder, variables, hosts)], wrapped=True
    )
    first, last = (job.result(f"ends-{rank}.pt") for rank in (0, len(job.codes) - 1))
    for name in names:
        assert first[name].equal(last[name]), name
        assert (first[name] - torch.eye(32)).abs().max() < 0.05, name
    return first, job.said


def test_without_an_optimizer_of_torch_gradients_are_those_that_it_would_get(tmp_path):
    ends, said = run(tmp_path, fixed(bits=2), "SGD", "by hand", "ZeRO")
    assert ends["by hand"].equal(ends["SGD"]) and ends["ZeRO"].equal(ends["SGD"])
    assert "took 144 steps" in said and "is not replaced" not in said


@pytest.mark.parametrize(
    ("name", "message", "bits"),
    [
        ("by hand", "has replaced the DDP", 4),
        (
            "masters",
            "Masters keeps a copy of the weights, which would undo rounds. So from step 2",
            4,
        ),
        pytest.param("slow weights", "SlowWeights keeps a copy of", 2, marks=pytest.mark.long),
        pytest.param(
            "ZeRO", "only gradients are compressed, since a Zero", 4, marks=pytest.mark.long
        ),
    ],
)
def test_on_a_slow_link_they_get_quantized_gradients(tmp_path, name, message, bits):
    """Where a host's gradient hardly changes between steps, 2 bits give way to 4."""
    _, said = run(tmp_path, SLOW_LINK, name)
    assert message in said
    assert f"took 48 steps, in the end with synchronous steps in {bits} bits" in said
    assert ("the hosts' gradients differ in the same way in each step" in said) == (bits == 4)


@pytest.mark.long
def test_master_weights_are_found_although_steps_are_too_small_for_bfloat16(tmp_path):
    run_forked([job := Job(["low_rate_masters.py"], tmp_path, SLOW_LINK)], wrapped=True)
    first, second = (job.result(f"progress-{rank}.pt") for rank in (0, 1))
    assert first.any() and first.equal(second)
    assert "SignsWithMasters keeps a copy of the weights" in job.said


@pytest.mark.long
def test_they_are_measured_like_others(tmp_path):
    _, said = run(
        tmp_path,
        {"LOCALSGD_WRAP": json.dumps({"waiting": 0.001, "synchronous": False})},
        "by hand",
        "ZeRO",
    )
    assert said.count("workers use synchronous steps") >= 2 and "a round" not in said


@pytest.mark.long
def test_the_default_takes_no_local_steps_and_leaves_signals_alone(tmp_path):
    ends, said = run(tmp_path, REHEARSAL, "SGD")
    assert "synchronous steps in 2 bits" in said and ends["wakeup descriptor"] == -1


@pytest.mark.long
@pytest.mark.parametrize("given", [{}, {"settings": {0: {"period": 8}}}])
def test_an_optimizer_that_scatters_its_update_gets_equal_gradients(tmp_path, given):
    options = {"shard_per_host": True, "synchronous": False, **given}
    variables = {**SLOW_LINK, "LOCALSGD_WRAP": json.dumps(options)}
    _, said = run(tmp_path, variables, "scattering", hosts="2+2")
    assert "from step 2 on, workers average their gradients" in said
