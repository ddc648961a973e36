"""The tuner begins local steps in the middle of the first warm step."""

import json
import re

import pytest

from support.wrapped_jobs import LOCAL_STEPS, Job, run_forked

pytestmark = pytest.mark.long

OF_DDP = ["static_graph", "unused", "bucket_views", "no_sync", "accumulation", "batch_norm"]
OF_LOOPS = ["checkpointing", "scaler", "autocast", "evaluation", "clamping"]


def run(folder, cold_steps, situations, variables=LOCAL_STEPS, hosts="2"):
    job = Job(["cold_starts.py", str(cold_steps), *situations], folder, variables, hosts)
    run_forked([job], wrapped=True)
    return [job.result(f"result-{rank}.pt") for rank in range(len(job.codes))], job.said


@pytest.mark.parametrize(
    ("cold_steps", "hosts", "situations"),
    [
        (0, "2", ["plain", "closure"]),
        pytest.param(1, "2", ["plain", "closure"], marks=pytest.mark.ci),
        (1, "2", OF_LOOPS),
        (2, "2+1", ["closure", *OF_DDP]),
    ],
)
def test_logged_settings_repeat_the_run(cold_steps, hosts, situations, tmp_path):
    tuned, said = run(tmp_path / "tuned", cold_steps, situations, hosts=hosts)
    settings = eval(re.findall(r"--settings '(\{.*\})'", said)[-1])
    assert {*settings} == {0, cold_steps}
    assert settings[cold_steps]["lr_factor"] < 1

    variables = {"LOCALSGD_WRAP": json.dumps({"settings": settings})}
    repeated, _ = run(tmp_path / "repeated", cold_steps, situations, variables, hosts)
    for first, second in zip(tuned, repeated, strict=True):
        for name in situations:
            assert first[name]["weights"].equal(second[name]["weights"]), name
