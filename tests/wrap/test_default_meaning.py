"""On a slow link, ``wrap`` keeps the meaning of a DDP program unless local steps are allowed."""

import pytest
import torch

from support.wrapped_jobs import REHEARSAL, SLOW_LINK, Job, run_forked

pytestmark = pytest.mark.main

BY_DEFAULT = [
    "stops_early",
    "has_own_classes",
    "merges_adapters",
    "sees_each_sample_once",
    "has_whole_batches",
]
IN_LOCAL_STEPS = ["has_a_frozen_table", "saves_a_distributed_checkpoint"]


def run(folder, variables, names):
    """For each name, the results of both ranks; and the log."""
    run_forked([job := Job(["equal_weights.py", *names], folder, variables)], wrapped=True)
    of_ranks = [job.result(f"results-{rank}.pt") for rank in range(2)]
    return {"log": job.said, **{name: [each[name] for each in of_ranks] for name in names}}


@pytest.fixture(scope="module")
def default(tmp_path_factory):
    return run(tmp_path_factory.mktemp("default"), REHEARSAL, BY_DEFAULT)


@pytest.fixture(scope="module")
def local(tmp_path_factory):
    return run(tmp_path_factory.mktemp("local"), SLOW_LINK, IN_LOCAL_STEPS)


def test_ranks_stop_early_together(default):
    first, second = default["stops_early"]
    assert first == second and len(first) > 3


def test_hosts_with_their_own_classes_learn_as_one_process_does(default):
    for loss, of_one_process in default["has_own_classes"]:
        assert loss < 1.25 * of_one_process


def test_merged_adapters_are_equal_on_all_hosts(default):
    first, second = default["merges_adapters"]
    assert first.equal(second) and first.any()


def test_rank_0_has_learned_from_the_last_batches_of_all_hosts(default):
    """Each sample moves its column by 0.1 under DDP."""
    assert default["sees_each_sample_once"][0].min() > 0.05


def test_whole_batches_of_unlike_data_reach_the_solution(default):
    assert max(default["has_whole_batches"]) < 0.05


def test_a_rehearsal_logs_the_settings_that_the_options_allow(default, local):
    assert "--settings '{0: dict(bits=2)}'" in default["log"] and "a round" not in default["log"]
    assert "--settings '{0: dict(period=8" in local["log"]
    assert "the learning rate is multiplied by" in local["log"]


def test_a_frozen_parameter_in_the_optimizer_changes_nothing(local):
    for with_frozen, without in local["has_a_frozen_table"]:
        assert with_frozen.equal(without)


def test_a_distributed_checkpoint_has_the_model_of_rank_0(local):
    (of_first, saved), (of_second, _) = local["saves_a_distributed_checkpoint"]
    torch.testing.assert_close(saved, of_first, rtol=0, atol=0)
    assert not any(of_first[name].equal(of_second[name]) for name in saved)
