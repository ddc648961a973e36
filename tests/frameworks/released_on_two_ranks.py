"""Checkpoints that frameworks wrote with earlier releases on two ranks resume as they did."""

from __future__ import annotations

import json
import shutil
from pathlib import Path

import pytest
import torch
from transformers import Trainer, TrainerCallback, TrainingArguments

from frameworks.small import shared_folder
from localsgd.frameworks import attach
from released.framework_runs import AVERAGING, DATA, RUNS, Model, sgd, values

RELEASED = Path(__file__).parents[1] / "released"
SAMPLES = [path for path in sorted(RELEASED.glob("*/frameworks/*")) if path.is_dir()]

pytestmark = pytest.mark.filterwarnings("ignore")


@pytest.fixture(autouse=True)
def _stored_masks(monkeypatch):
    """Dropout draws as in the stored runs; from the same seed, torch 2.6 would get other masks."""

    def forward(layer, inputs):
        if not (layer.training and layer.p):
            return inputs
        kept = 1 - layer.p
        return inputs * (torch.rand(inputs.shape, dtype=torch.float64) < kept) / kept

    monkeypatch.setattr(torch.nn.Dropout, "forward", forward)


class SaveEach(TrainerCallback):
    def on_step_end(self, args, state, control, **others):
        control.should_save = True


def copied(comm, sample):
    folder = shared_folder(comm) / sample.name
    if comm.rank == 0:
        shutil.copytree(sample, folder)
    comm.barrier()
    return folder


def result_of(sample):
    """Another processor may round differently."""
    results = json.loads((sample.parent / "results.json").read_text())
    return pytest.approx(results[sample.name], abs=1e-6)


@pytest.mark.parametrize("sample", SAMPLES, ids=lambda path: f"{path.parts[-3]}-{path.name}")
def test_a_run_ends_as_it_did_whether_it_resumes_or_starts(comm, sample):
    run = RUNS[sample.name]
    assert values(run(copied(comm, sample), resume=True)) == result_of(sample)
    assert values(run(shared_folder(comm), resume=False)) == result_of(sample)


def test_attach_keeps_the_division_of_samples_also_in_its_own_checkpoints(comm):
    sample = RELEASED / "d0c7cda/frameworks/transformers"
    folder = copied(comm, sample)
    for checkpoint in ("checkpoint-4", "checkpoint-5"):
        model, options = Model(), {"max_steps": 7, "report_to": []}
        args = TrainingArguments(str(folder), per_device_train_batch_size=2, **options)
        made = Trainer(model, args, train_dataset=DATA, optimizers=(sgd(model), None))
        made.add_callback(SaveEach())
        attach(made, AVERAGING).train(str(folder / checkpoint))
        assert values(model) == result_of(sample)
