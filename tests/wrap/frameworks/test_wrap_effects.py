"""Under ``wrap --shard-per-host``, rounds reach the model, or the hosts average their gradients."""

import json

import pytest

from support.wrapped_jobs import Job, run_forked

pytestmark = pytest.mark.limit_s(1200)
OPTIONS = {"shard_per_host": True, "settings": {0: {"period": 4}}}
BACK = "workers average their gradients in every step"


def run(folder, imports, *names, ranks=2):
    variables = {"LOCALSGD_WRAP": json.dumps(OPTIONS)}
    job = Job(["sharded_effects.py", *names], folder, variables, f"{ranks}+{ranks}")
    run_forked([job], wrapped=True, imports=imports)
    return job, job.result("figures-0.pt"), job.result(f"figures-{ranks}.pt")


def test_an_optimizer_that_communicates_through_dtensor_gets_equal_gradients(tmp_path):
    job, first, second = run(tmp_path, ["torch.distributed.checkpoint.state_dict"], "muon")
    # Muon computes in bfloat16.
    assert first["muon"] > 0.98 and second["muon"] > 0.98
    assert "Muon communicates in its step" in job.said and f"from step 2 on, {BACK}" in job.said


def test_rounds_follow_zeros_weights_to_other_memory_and_the_check_notices_if_not(tmp_path):
    names = "offloaded_2", "offloaded_3", "offloaded_unnoticed"
    job, first, second = run(tmp_path, ["support.cpu_deepspeed"], *names)
    # The first two end with a round, and the last between two.
    assert all(first[name].equal(second[name]) for name in names)
    assert job.said.count(BACK) == 1
    assert "the last rounds have not reached parameter 'shard 0'" in job.said
    assert f"from step 17 on, {BACK}" in job.said


@pytest.mark.ci
@pytest.mark.parametrize("ranks", [1, 2])
def test_reading_or_saving_under_zero_3_keeps_each_hosts_local_steps(tmp_path, ranks):
    _, *of_hosts = run(tmp_path, ["support.cpu_deepspeed"], "converted", ranks=ranks)
    for of_host in of_hosts:
        weights = of_host["converted"]
        assert [
            name for name in ("read", "saved") if not weights[name].equal(weights["nothing"])
        ] == []
        assert (weights["written"] == 5).all()
