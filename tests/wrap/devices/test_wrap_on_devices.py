"""Programs for DDP under ``localsgd wrap`` give on devices what they give on the CPU."""

import json
import re

import pytest
import torch

from support import sharded_jobs
from support.accelerator import SIM, assert_same
from support.wrapped_jobs import (
    SYNCHRONOUS,
    Job,
    assert_known_gradients,
    assert_switches,
    fixed,
    run_forked,
)

HABITS = [
    *("accumulation", "own_buffers", "join", "closure", "optimizers_in_turns", "second_phase"),
    *("second_wrapper", "separate_passes_of_one_optimizer"),
]


@pytest.mark.skipif(torch.accelerator.device_count() < 2, reason="needs 2 devices")
def test_habits_give_the_result_of_the_cpu(tmp_path):
    modes = [SYNCHRONOUS, fixed(period=4, bits=2, fragments=2, delay=1)]
    words = ["habits_on_devices.py", *HABITS]
    jobs = [Job(words, tmp_path / str(number), it) for number, it in enumerate(modes)]
    run_forked(jobs, wrapped=True)
    for job in jobs:
        assert_same(*job.result())
        assert "AutoSGD has replaced" in job.said and "not replaced" not in job.said
    assert jobs[1].said.count("rounds start again") == 4


@pytest.mark.parametrize("hosts", ["1+1", pytest.param("2+1", marks=pytest.mark.ci), "2+2"])
def test_each_setting_averages_the_gradients_of_its_ranks(tmp_path, hosts):
    if torch.accelerator.device_count() < sum(map(int, hosts.split("+"))):
        pytest.skip("needs a device for each rank")
    assert_switches(tmp_path, hosts, "devices")


@pytest.mark.skipif(not SIM, reason="only the simulated device counts its copies")
@pytest.mark.ci
def test_steps_without_a_round_do_not_involve_the_host(tmp_path):
    exact = Job(["device_costs.py"], tmp_path / "exact", SYNCHRONOUS, "1+1")
    local = Job(["device_costs.py"], tmp_path / "local", fixed(period=8, bits=2), "2+1")
    run_forked([exact, local], wrapped=True)
    of_exact, of_local = (
        exact.result("costs-0.pt"),
        [local.result(f"costs-{it}.pt") for it in "012"],
    )
    for costs in (of_exact, *of_local):
        assert [costs[it] for it in ("to_host", "to_device", "syncs", "messages")] == [0] * 4
    assert of_local[2]["messages_of_step_8"] > 0
    assert of_exact["pinned"] < 0.01
    assert [costs["replayed"] for costs in of_local] == [1.5, 1.5, 3]
    assert "This host sent 21 MB, where DDP sends 21 MB" in exact.said
    assert re.search(r"program's .*collective.* at \S+device_costs.py:\d+", local.said)


@pytest.mark.skipif(not SIM, reason="only the simulated device counts its copies")
@pytest.mark.parametrize(
    "rounds", [{}, {"fragments": 2, "delay": 1}], ids=["blocking", "background"]
)
def test_each_value_leaves_the_devices_of_a_host_once_per_period(tmp_path, rounds):
    setting = fixed(period=2, bits=2, direct=True, outer_momentum=0.5, **rounds)
    run_forked([job := Job(["host_costs.py", "512"], tmp_path, setting, "3+1")], wrapped=True)
    found = [job.result(f"costs-{rank}.pt") for rank in range(4)]
    for way in ("to_host", "to_device"):
        assert [it[way] for it in found] == pytest.approx([4 / 3, 4 / 3, 4 / 3, 4], rel=0.01)
    assert found[0]["digest"] == found[1]["digest"] == found[2]["digest"]
    # Each rank pins only its share of the one buffer that the fragments use in turn.
    shares = [4 / 3, 4 / 3, 4 / 3, 4]
    pinned = [costs["pinned"] * rounds.get("fragments", 1) for costs in found]
    assert pinned == pytest.approx(shares, rel=0.02)


@pytest.mark.skipif(not SIM, reason="only the simulated device counts its copies")
@pytest.mark.parametrize(
    ("hosts", "rounds"),
    [("2+1", {"direct": True, "fragments": 2, "delay": 1}), ("1+2", {"direct": False})],
    ids=["direct in the background", "blocking through owners"],
)
def test_rounds_on_the_devices_copy_only_messages_and_give_the_same_bits(tmp_path, hosts, rounds):
    settings = {0: {"period": 2, "bits": 2, "outer_momentum": 0.5, **rounds}}
    jobs = []
    for stays in True, False:
        options = {"LOCALSGD_WRAP": json.dumps({"settings": settings, "outer_on_device": stays})}
        jobs.append(Job(["host_costs.py", "512"], tmp_path / str(stays), options, hosts))
    run_forked(jobs, wrapped=True)
    for rank in range(3):
        on_device, on_host = (job.result(f"costs-{rank}.pt") for job in jobs)
        assert on_device["digest"] == on_host["digest"]
        for way in ("to_host", "to_device"):
            assert on_device[way] <= 0.08 * on_host[way]


@pytest.mark.skipif(torch.accelerator.device_count() < 4, reason="needs 4 devices")
def test_fsdp_within_hosts_gives_the_result_of_the_cpu_also_if_it_offloads(tmp_path):
    names = "unsaved", "unclipped2", "offloaded1"
    settings = {2: {"period": 4, "bits": 8, "fragments": 2, "delay": 1}}
    options = {"LOCALSGD_WRAP": json.dumps({"shard_per_host": True, "settings": settings})}
    on_cpu, on_devices = (
        sharded_jobs.figures(tmp_path, "exact", *names, STEPS="8", **options, **where)[0]
        for where in ({}, {"ON_DEVICES": "1"})
    )
    for name in names:
        sharded_jobs.assert_close(on_devices[name], on_cpu[name])


@pytest.mark.parametrize(("bits", "hosts"), [(4, "1+1"), (2, "2+1")])
@pytest.mark.ci
def test_compressed_gradients_are_those_of_the_formula(tmp_path, bits, hosts):
    if torch.accelerator.device_count() < sum(map(int, hosts.split("+"))):
        pytest.skip("needs a device for each rank")
    situations = ["options_of_ddp", "skipped_last_bucket", "join", "overflow_on_one_rank"]
    situations += ["many_averaged_passes", "changes_between_passes"]
    if SIM:
        situations += ["costs", "accumulation_on_a_full_device"]
        situations += ["accumulation_with_room_for_one_copy"]
    assert_known_gradients(tmp_path, bits, hosts, "devices", situations)


@pytest.mark.skipif(torch.accelerator.device_count() < 2, reason="needs 2 devices")
@pytest.mark.ci
def test_a_pass_in_8_bits_ends_although_ddp_skips_its_last_bucket(tmp_path):
    assert_known_gradients(tmp_path, 8, "1+1", "devices", ["skipped_last_bucket"])
