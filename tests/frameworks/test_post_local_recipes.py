"""The classes that replace torch's give its results in the libraries that take them."""

from pathlib import Path

import pytest
import torch
from torch.distributed.algorithms.model_averaging import averagers, hierarchical_model_averager

import localsgd.torch
from support.forked import TORCH, run_job

PROGRAM = Path(__file__).with_name("post_local_recipes.py")
IMPORTS = (*TORCH, "torch.distributed.optim", "lightning", "accelerate")


@pytest.mark.parametrize(
    "recipe",
    [
        pytest.param("trainer", marks=pytest.mark.ci),
        *("compressing_trainer", "launching_trainer", "fabric", "accelerate"),
    ],
)
def test_only_the_imports_change(tmp_path, recipe):
    hosts = None if recipe == "launching_trainer" else "2"
    options = {"imports": IMPORTS, "finalize": False, "variables": {"LOCALSGD_HOSTS": "1+1"}}
    weights = {}
    for source in ("torch", "localsgd"):
        run_job([PROGRAM, recipe, source], hosts, cwd=tmp_path, **options)
        weights[source] = [torch.load(tmp_path / f"{source}-{rank}.pt").tolist() for rank in (0, 1)]
    assert weights["localsgd"] == weights["torch"]
    # The last steps were local.
    assert weights["torch"][0] != weights["torch"][1]


def test_averagers_are_instances_of_torchs():
    assert issubclass(localsgd.torch.ModelAverager, averagers.ModelAverager)
    assert issubclass(localsgd.torch.PeriodicModelAverager, averagers.PeriodicModelAverager)
    hierarchical = hierarchical_model_averager.HierarchicalModelAverager
    assert issubclass(localsgd.torch.HierarchicalModelAverager, hierarchical)
