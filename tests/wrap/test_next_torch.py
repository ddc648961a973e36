"""A program runs, or is refused at once, if a library lacks a name that localsgd uses."""

import json
import os
import sys
from pathlib import Path

import pytest
import torch

from localsgd.comm.support.patches import REMEDY
from localsgd.torch.distributed.versions import SHARDING_TORCH, is_older
from localsgd.wrap.ddp import REDUCERS
from localsgd.wrap.features import STEPS
from localsgd.wrap.join import UNEVEN_INPUTS
from support.watchdog import run_program
from support.wrapped_jobs import PROGRAMS, Job, fixed, run_forked

OF_DDP = [-6, -6]
LOCAL = [-3, -9]
SHARDED = {"LOCALSGD_WRAP": json.dumps({"shard_per_host": True, "settings": {0: {"period": 8}}})}
WITH_DEEPSPEED = {**os.environ, "PYTHONPATH": str(Path(sys.prefix, "deepspeed"))}


def private_names(*features):
    names = {name.name for feature in features for name in feature.names()}
    return sorted(name for name in names if name.startswith("_") and not name.endswith("__"))


def run(folder, name, ranks, *habits):
    variables = SHARDED if "fsdp" in habits else fixed(period=8)
    job = Job(["next_torch.py", name, ranks, *habits], folder, variables)
    run_forked([job], wrapped=True)
    return job


def assert_trains(weights, folder, name, ranks, *habits):
    job = run(folder, name, ranks, *habits)
    assert [job.result(f"weight-{rank}.pt") for rank in range(2)] == weights, job.said
    (warning,) = (line for line in job.said.splitlines() if REMEDY in line)
    assert f"in torch {torch.__version__}, " in warning
    assert f" lacks {name}" in warning


@pytest.mark.long
@pytest.mark.ci
@pytest.mark.parametrize(
    "words",
    [
        "_pre_forward 01",
        "_pre_forward 0",
        "_has_rebuilt_buckets 1",
        "_sync_buffers 1 unchecked",
        "_sync_buffers 1 unchecked join",
        "profile_hook_step 1",
        "_get_num_nonjoined_procs 1 join",
    ],
)
def test_all_ranks_train_as_plain_ddp_if_one_cannot_replace_it(tmp_path, words):
    assert_trains(OF_DDP, tmp_path, *words.split())


@pytest.mark.long
@pytest.mark.parametrize("name", private_names(STEPS, REDUCERS, UNEVEN_INPUTS))
def test_that_holds_for_each_private_name(tmp_path, name):
    assert_trains(OF_DDP, tmp_path, name, "1", "join")


@pytest.mark.long
@pytest.mark.ci
@pytest.mark.parametrize(
    "words",
    [
        "_sync_module_states 0",
        "_sync_module_states 1",
        "_error_if_any_worker_fails 1",
        "mesh_broadcast 1 fsdp",
        "_get_default_timeout 1 fsdp",
    ],
)
def test_local_steps_continue_without_a_feature_that_they_do_not_need(tmp_path, words):
    assert_trains(LOCAL, tmp_path, *words.split())


@pytest.mark.long
@pytest.mark.ci
@pytest.mark.parametrize(
    "words", ["_get_num_nonjoined_procs 01", "foreach_reduce 01", "nothing none subclasses"]
)
def test_an_unused_feature_or_a_replaced_class_causes_no_warning(tmp_path, words):
    job = run(tmp_path, *words.split())
    assert [job.result(f"weight-{rank}.pt") for rank in range(2)] == LOCAL
    assert REMEDY not in job.said


@pytest.mark.long
@pytest.mark.ci
@pytest.mark.parametrize("name", ["foreach_reduce", "dedup_save_plans", "profile_hook_step"])
def test_all_ranks_refuse_to_shard_if_one_lacks_a_name(tmp_path, name):
    job = run(tmp_path, name, "1", "fsdp")
    assert job.codes == [1, 1]
    for output in job.errors:
        assert "UnsupportedVersionError" in output and f" lacks {name}" in output, output


@pytest.mark.long
@pytest.mark.ci
def test_without_any_declared_name_no_patch_applies_and_one_message_names_it():
    ended = run_program([sys.executable, PROGRAMS / "each_missing_name.py"], env=WITH_DEEPSPEED)
    assert ended.returncode == 0, ended.stderr
    assert int(ended.stdout.split()[-1]) > 100


@pytest.mark.long
@pytest.mark.ci
def test_the_command_finds_all_names_in_the_installed_versions():
    command = [sys.executable, "-m", "localsgd.cli", "info", "--patches"]
    ended = run_program(command, env=WITH_DEEPSPEED)
    assert ended.returncode == 0, ended.stderr
    assert "_pre_forward" in ended.stdout and f"ok with torch {torch.__version__}" in ended.stdout
    missing = [line for line in ended.stdout.splitlines() if "MISSING" in line]
    if is_older(torch.__version__, SHARDING_TORCH):
        missing = [line for line in missing if "averaging the shards of FSDP2" not in line]
    assert not missing
