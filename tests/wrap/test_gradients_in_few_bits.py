"""Programs for DDP with gradients in 4 and 2 bits."""

import json

import pytest
import torch

from support import sharded_jobs
from support.rounded_gradients import assert_formula, gradient_of, mean_by_hand
from support.wrapped_jobs import (
    REHEARSAL,
    SYNCHRONOUS,
    Job,
    assert_known_gradients,
    fixed,
    run_forked,
)

SITUATIONS = [
    *("options_of_ddp", "accumulation", "skipped_last_bucket", "join", "overflow_on_one_rank"),
    *("sparse_embedding", "many_averaged_passes", "changes_between_passes"),
    *("slow_optimizer", "cleared_mean"),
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


KINDS = {"e": {}, "8": {"bits": 8}, "4": {"bits": 4}, "2": {"bits": 2}, "l": {"period": 2}}
# Each kind follows each other one.
EVERY_SWITCH = "e8e4e2el84828l424l2le"


@pytest.mark.parametrize(
    ("kinds", "steps", "arguments"),
    [
        pytest.param("e42", 2, ["few"], marks=pytest.mark.main),
        pytest.param(EVERY_SWITCH, 1, ["few"], marks=[pytest.mark.long, pytest.mark.ci]),
        pytest.param(EVERY_SWITCH, 1, [], marks=pytest.mark.long),
        pytest.param("e2", 2, [], marks=pytest.mark.long),
        pytest.param("24l8e", 3, ["few"], marks=pytest.mark.long),
    ],
)
@pytest.mark.limit_s(600)
def test_gradients_follow_switches_with_any_option_and_accumulation(
    tmp_path, kinds, steps, arguments
):
    settings = {steps * index: KINDS[kind] for index, kind in enumerate(kinds)}
    variables = {"LOCALSGD_WRAP": json.dumps({"settings": settings})}
    job = Job(["switched_gradients.py", *arguments], tmp_path, variables, "2+1")
    run_forked([job], wrapped=True, limit_s=550)
    first, *others = (job.result(f"weights-{rank}.pt") for rank in range(3))
    torch.testing.assert_close(others, [first, first], rtol=0, atol=0)
    assert job.said.count("With no_sync() for all but the last") == 1


@pytest.mark.main
def test_a_synchronous_job_gets_2_bits_unless_that_changes_its_meaning(tmp_path):
    run_forked([job := Job(["own_meaning.py"], tmp_path, REHEARSAL)], wrapped=True)
    given = [gradient_of(0), gradient_of(1)]
    for rank in range(2):
        found = {name: grad.numpy() for name, grad in job.result(f"result-{rank}.pt").items()}
        for name in ("plain", "hook of torch", "partial hook of torch"):
            assert_formula(found[name], mean_by_hand(given, [[0], [1]], 2))
        for name in ("own hook", "partial own hook", "late own hook"):
            assert_formula(found[name], sum(given))
        assert_formula(found["own hook in torch's"], sum(grad.astype("f2") for grad in given))
        assert_formula(found["lbfgs"], sum(given) / 2)
    assert "has its own communication hook" in job.said and "no_sync" not in job.said


@pytest.mark.long
@pytest.mark.ci
def test_a_given_setting_holds_for_hooks_of_torch_and_lbfgs(tmp_path):
    names = ["pass after step", "lbfgs", "hook of torch", "partial hook of torch"]
    run_forked([job := Job(["own_meaning.py", *names], tmp_path, fixed(bits=4))], wrapped=True)
    wanted = mean_by_hand([gradient_of(0), gradient_of(1)], [[0], [1]], 4)
    for found in job.result("result-0.pt").values():
        assert_formula(found.numpy(), wanted)
    assert "communication hook is ignored" in job.said


@pytest.mark.parametrize("name", ["own hook", "late own hook"])
def test_settings_that_would_drop_an_own_hook_are_refused_and_empty_ones_keep_it(tmp_path, name):
    refused = Job(["own_meaning.py", name], tmp_path, fixed(bits=4))
    exact = Job(["own_meaning.py", name], tmp_path, SYNCHRONOUS)
    run_forked([refused, exact], wrapped=True)
    assert all(refused.codes) and all("remove the hook" in said for said in refused.errors)
    assert_formula(exact.result("result-0.pt")[name].numpy(), gradient_of(0) + gradient_of(1))


def sharded(bits):
    return {"LOCALSGD_WRAP": json.dumps({"shard_per_host": True, "settings": {0: {"bits": bits}}})}


@pytest.mark.long
@pytest.mark.ci
def test_the_shards_of_fsdp2_have_the_formula(tmp_path):
    run_forked([job := Job(["sharded_gradients.py"], tmp_path, sharded(2), "2+2")], wrapped=True)
    for rank in range(2):
        assert job.result(f"result-{rank}.pt").equal(job.result(f"result-{rank + 2}.pt"))
    assert job.said.count("With set_requires_all_reduce(False)") == 1


@pytest.mark.long
@pytest.mark.ci
def test_flat_shards_take_8_bits_and_say_so(tmp_path):
    asked, wanted = (
        sharded_jobs.run(tmp_path / str(bits), "exact", "fsdp1", STEPS="3", **sharded(bits))
        for bits in (4, 8)
    )
    assert "so they take 8 bits" in asked.said
    assert torch.equal(*(job.result("figures-0.pt")["fsdp1"]["weights"] for job in (asked, wanted)))
