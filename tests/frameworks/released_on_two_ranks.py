"""Checkpoints that the classes of earlier releases wrote on two ranks resume as they did."""

from __future__ import annotations

import json
import shutil
from pathlib import Path

import pytest
from transformers import Trainer, TrainerCallback, TrainingArguments

from frameworks.small import shared_folder
from localsgd.frameworks import attach
from released.framework_runs import AVERAGING, DATA, RUNS, Model, sgd, values

SAMPLES = Path(__file__).parents[1] / "released/d0c7cda/frameworks"

pytestmark = pytest.mark.filterwarnings("ignore")


class SaveEach(TrainerCallback):
    def on_step_end(self, args, state, control, **others):
        control.should_save = True


def copied(comm, name):
    folder = shared_folder(comm) / name
    if comm.rank == 0:
        shutil.copytree(SAMPLES / name, folder)
    comm.barrier()
    return folder


def result_of(name):
    """Another processor may round differently."""
    return pytest.approx(json.loads((SAMPLES / "results.json").read_text())[name], abs=1e-6)


@pytest.mark.parametrize("name", RUNS)
def test_a_run_ends_as_it_did_whether_it_resumes_or_starts(comm, name):
    assert values(RUNS[name](copied(comm, name), resume=True)) == result_of(name)
    assert values(RUNS[name](shared_folder(comm), resume=False)) == result_of(name)


def test_attach_keeps_the_division_of_samples_also_in_its_own_checkpoints(comm):
    folder = copied(comm, "transformers")
    for checkpoint in ("checkpoint-4", "checkpoint-5"):
        model, options = Model(), {"max_steps": 7, "report_to": []}
        args = TrainingArguments(str(folder), per_device_train_batch_size=2, **options)
        made = Trainer(model, args, train_dataset=DATA, optimizers=(sgd(model), None))
        made.add_callback(SaveEach())
        attach(made, AVERAGING).train(str(folder / checkpoint))
        assert values(model) == result_of("transformers")
