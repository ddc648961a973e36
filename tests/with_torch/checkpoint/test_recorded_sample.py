"""The stored checkpoint of format 2 resumes and exports."""

import shutil

import pytest

from localsgd import run_threads
from localsgd.operations.checkpoint.export import read_model
from localsgd.torch import Checkpoints, every
from released import recorded
from released.continuing import RELEASED

pytestmark = pytest.mark.main

SAMPLE = RELEASED / "checkpoints-2"


def test_it_exports_the_weighted_mean_and_the_pooled_variance():
    exported = {name: array.item() for name, array in read_model(SAMPLE).arrays.items()}
    statistics = {"running_mean": 3, "running_var": 2 + 3, "num_batches_tracked": 3}
    assert exported == {"weight": 1, "bias": 9, **statistics}


def test_it_resumes_with_its_samples_rounds_and_layouts(tmp_path):
    shutil.copytree(SAMPLE, tmp_path / "run")

    def work(comm):
        parts = recorded.parts_of(comm)
        with Checkpoints(tmp_path / "run", parts, comm, when=every(3)) as saves:
            assert saves.load() == 3
        recorded.take_step(parts, comm.rank)
        best = parts["best"]["weights"]
        return parts["model"].bias.item(), parts["optimizer"].rounds, best.stride(), best[2, 1]

    assert run_threads(2, work) == [(12, 2, (1, 3), 5)] * 2
