"""A rank uses the kernels only if they work on its device, and stays equal to the others."""

import sys
from pathlib import Path
from types import SimpleNamespace

import pytest
import torch

from localsgd.comm.codecs.levels import Levels
from localsgd.torch import gradients
from localsgd.torch.gradients import device_codec as choice
from support.accelerator import KIND, device_of
from support.interpreted_kernels import COUNTS, kernels
from support.wrapped_jobs import Job, run_forked

CODEC = Levels(2)


@pytest.fixture(autouse=True)
def warnings(monkeypatch):
    said = []
    monkeypatch.setattr(choice, "_CHECKED", {})
    monkeypatch.setattr(choice, "_FAILED", set())
    monkeypatch.setattr(choice, "log", SimpleNamespace(warning=said.append))
    COUNTS.clear()
    return said


@pytest.fixture
def weight():
    """On another device than the current one."""
    device_of(0)
    return torch.ones(4, device=torch.device(KIND, 1), requires_grad=True)


def test_kernels_are_checked_once_and_used_only_for_what_was_checked(weight, warnings):
    assert choice.device_codec(CODEC, weight) is not kernels
    random_state = torch.get_rng_state()
    frozen = weight.detach().half()
    for _ in range(2):
        with torch.inference_mode(), weight.device:
            choice.prepare_kernels(CODEC, [weight, frozen])
    assert (COUNTS["launches"], warnings) == (8, [])
    assert torch.get_rng_state().equal(random_state)
    assert choice.device_codec(CODEC, weight) is kernels
    for codec, other in (Levels(4), weight), (CODEC, frozen), (CODEC, weight.to(device_of(0))):
        assert choice.device_codec(codec, other) is not kernels


def without_triton(patch):
    patch.setitem(sys.modules, "triton", None)
    patch.delitem(sys.modules, kernels.__name__)
    patch.delattr(gradients, "kernels")


def without_compiler(patch):
    def launch(*_):
        raise RuntimeError("Failed to find C compiler.")

    patch.setattr(kernels, "_launch", launch)


def without_peaks(patch):
    patch.setattr(kernels, "PEAKED", kernels.tl.constexpr(1e9))


def without_subnormals(patch):
    decode_sum = kernels.decode_sum

    def flushing(codec, records, shares, tiles):
        decode_sum(codec, records, shares, tiles)
        for tile in tiles:
            tile *= tile.abs() >= torch.finfo().tiny

    patch.setattr(kernels, "decode_sum", flushing)


@pytest.mark.parametrize(
    ("fault", "reason"),
    [
        (without_triton, "ModuleNotFoundError"),
        (without_compiler, "Failed to find C compiler"),
        (without_peaks, "encoded torch.float32 differs"),
        (without_subnormals, "decoded torch.float32 differs"),
    ],
)
def test_a_fault_gives_one_warning_and_the_operations_of_torch(
    fault, reason, weight, warnings, monkeypatch
):
    fault(monkeypatch)
    for codec in CODEC, Levels(4), CODEC:
        choice.prepare_kernels(codec, [weight])
        assert isinstance(choice.device_codec(codec, weight), choice.Operations)
    (warning,) = warnings
    assert reason in warning and "LOCALSGD_KERNELS=0" in warning


@pytest.mark.parametrize("way", ["DDP", "FSDP2", "AutoSGD"])
def test_ranks_with_and_without_kernels_train_the_model_of_torchs_operations(way, tmp_path):
    options = '{"shard_per_host": true, "settings": {"0": {"bits": 4}, "2": {"bits": 2}}}'
    variables = {"LOCALSGD_WRAP": options} if way != "AutoSGD" else {}
    jobs = [
        Job(["../kernels/training.py", way, ranks], tmp_path / ranks, variables, "1+1")
        for ranks in ("10", "00")
    ]
    run_forked(jobs, wrapped=way != "AutoSGD")
    results = [job.result(f"result-{rank}.pt") for job in jobs for rank in range(2)]
    assert all(weights.equal(results[0][0]) for weights, _ in results)
    # Two trials with one stack, and four steps with two.
    assert [launches for _, launches in results] == [(2 + 4 * 2) * 4, 0, 0, 0]
    assert "Triton" not in jobs[0].said


def test_the_benchmark_times_both_codecs_with_and_without_kernels(monkeypatch):
    monkeypatch.syspath_prepend(Path(__file__).parents[2])
    from benchmarks.gpu.alone import time_codecs
    from benchmarks.gpu.gpt import SIZES

    monkeypatch.setattr(choice, "_TRIAL_SHAPES", [(6, 16)])
    times = dict(time_codecs(SIZES["tiny"]._replace(width=4), device_of(0)))
    assert len(times) == 4 and COUNTS["launches"] > 16
