"""Programs for DDP with gradients in 4 and 2 bits."""

import json

import pytest
import torch

from support import sharded_jobs
from support.wrapped_jobs import Job, assert_known_gradients, fixed, run_forked

SITUATIONS = [
    *("options_of_ddp", "accumulation", "skipped_last_bucket", "join", "overflow_on_one_rank"),
    "sparse_embedding",
]


@pytest.mark.parametrize(
    ("bits", "hosts", "more"),
    [
        pytest.param(2, "2+1", [], marks=pytest.mark.main),
        pytest.param(
            4,
            "1+1",
            ["compiled", "unusual_weights_of_two_models_in_two_passes"],
            marks=pytest.mark.long,
        ),
        pytest.param(4, "1+1+1", [], marks=pytest.mark.long),
    ],
)
def test_gradients_are_those_of_the_formula(tmp_path, bits, hosts, more):
    assert_known_gradients(tmp_path, bits, hosts, "cpu", [*SITUATIONS, *more])


@pytest.mark.long
@pytest.mark.ci
def test_a_killed_job_resumes_from_its_own_checkpoint_with_the_bits_of_an_unbroken_one(tmp_path):
    unbroken, killed, resumed = jobs = [
        Job(["killed_once.py", *words], tmp_path / folder, fixed(bits=2), "3+1")
        for folder, words in (("whole", []), ("broken", ["kill"]), ("broken", []))
    ]
    run_forked(jobs, wrapped=True)
    assert all(killed.codes)
    wanted = [5, unbroken.result("result-0.pt")[1]]
    for rank in range(4):
        torch.testing.assert_close(resumed.result(f"result-{rank}.pt"), wanted, rtol=0, atol=0)


@pytest.mark.long
@pytest.mark.ci
def test_the_reducer_follows_switches_between_all_settings(tmp_path):
    settings = {3: {"bits": 4}, 6: {"bits": 8}, 9: {"bits": 2}, 12: {"period": 2}, 15: {"bits": 2}}
    variables = {"LOCALSGD_WRAP": json.dumps({"settings": settings})}
    run_forked([job := Job(["switches.py"], tmp_path, variables, "2+1")], wrapped=True)
    for rank, local in enumerate([1.5, 1.5, 3]):
        means = [2, 2, pytest.approx(2, rel=1 / 8), 2, local, 2]
        for found in job.result(f"gradients-{rank}.pt").values():
            assert found == [[mean, mean] for mean in means for _ in range(3)]


def sharded(bits):
    return {"LOCALSGD_WRAP": json.dumps({"shard_per_host": True, "settings": {0: {"bits": bits}}})}


@pytest.mark.long
@pytest.mark.ci
def test_the_shards_of_fsdp2_have_the_formula(tmp_path):
    run_forked([job := Job(["sharded_gradients.py"], tmp_path, sharded(2), "2+2")], wrapped=True)
    for rank in range(2):
        assert job.result(f"result-{rank}.pt").equal(job.result(f"result-{rank + 2}.pt"))


@pytest.mark.long
def test_flat_shards_take_8_bits_and_say_so(tmp_path):
    asked, wanted = (
        sharded_jobs.run(tmp_path / str(bits), "exact", "fsdp1", STEPS="3", **sharded(bits))
        for bits in (4, 8)
    )
    assert "so they take 8 bits" in asked.said
    assert torch.equal(*(job.result("figures-0.pt")["fsdp1"]["weights"] for job in (asked, wanted)))
