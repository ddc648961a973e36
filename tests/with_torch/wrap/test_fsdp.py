"""Unchanged programs with FSDP2 and FSDP1 under ``wrap --shard-per-host``."""

import pytest
import torch

from localsgd.torch.versions import SHARDING_TORCH, is_older
from sharded_jobs import MODES, assert_close, assert_learns, figures, run
from wrapped_jobs import SLOW_LINK, Job, run_forked

pytestmark = [
    pytest.mark.long,
    pytest.mark.limit_s(1200),
    pytest.mark.skipif(is_older(torch.__version__, SHARDING_TORCH), reason="needs a newer torch"),
]
SAVED = "fsdp2", "fsdp1"


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    return tmp_path_factory.mktemp("fsdp")


@pytest.fixture(scope="module")
def found(folder):
    others = {
        "plain": ["from_meta_with_buffers"],
        "exact": ["flat_parameters", "from_meta_with_buffers"],
        "local": ["flat_parameters", "rough", "nan_and_reset"],
    }
    return {mode: figures(folder / mode, mode, *SAVED, *others[mode]) for mode in MODES}


@pytest.mark.parametrize("name", [*SAVED, "flat_parameters"])
def test_synchronous_steps_give_the_weights_and_norms_of_the_plain_run(found, name):
    for of_host in found["exact"]:
        assert_close(of_host[name], found["plain"][0]["fsdp2"])


@pytest.mark.parametrize("name", [*SAVED, "flat_parameters", "rough"])
def test_in_local_steps_a_host_learns_what_only_the_other_sees(found, name):
    first, second = (of_host[name] for of_host in found["local"])
    assert_learns(first, found["plain"][0]["fsdp2"])
    assert first["frozen"].equal(second["frozen"])
    assert len(first["norms"]) - len(second["norms"]) == (name == "rough")


def test_a_model_from_the_meta_device_keeps_each_ranks_buffers(found):
    for own, plain in zip(found["exact"], found["plain"], strict=True):
        assert_close(own["from_meta_with_buffers"], plain["from_meta_with_buffers"])


def test_nan_is_repaired_and_a_reset_is_no_progress(found):
    """27 steps of 0.01 move a weight by less than 1, also with outer momentum."""
    assert all(of_host["nan_and_reset"] < 1 for of_host in found["local"])


def test_the_flag_changes_nothing_for_ddp(tmp_path):
    modes = {"with": MODES["local"], "without": SLOW_LINK}
    jobs = [Job(["habits.py", "early_views"], tmp_path / name, it) for name, it in modes.items()]
    run_forked(jobs, wrapped=True, imports=["torch.distributed.checkpoint.state_dict"])
    first, second = (job.result("states-0.pt")["early_views"] for job in jobs)
    assert all(first[name].equal(second[name]) for name in first)


def test_a_checkpoint_has_the_first_hosts_model_and_resumes_with_and_without_wrap(folder, found):
    plain, wrapped = (
        figures(folder / "local", it, *SAVED, STEPS="2")[0] for it in ("plain", "exact")
    )
    of_plain = figures(folder / "plain", "exact", *SAVED, STEPS="1")[0]
    for name in SAVED:
        first, second = (of_host[name]["weights"] for of_host in found["local"])
        assert plain[name]["loaded"].equal(first) and not first.equal(second)
        assert_close(wrapped[name], plain[name])
        assert of_plain[name]["loaded"].equal(found["plain"][0][name]["weights"])


@pytest.mark.parametrize(
    ("name", "hosts", "need"),
    [
        ("fsdp2", "2+1", "equally many consecutive ranks on each host, got [[0, 1], [2]]: start"),
        ("part_of_the_ranks", "2+2", "data parallelism over all 4 ranks, got a model on 2: turn"),
    ],
)
def test_what_cannot_work_is_refused(tmp_path, name, hosts, need):
    job = run(tmp_path, "local", name, hosts=hosts)
    assert {*job.codes} == {1} and f"--shard-per-host needs {need}" in job.said
