"""The changes that the manual shows for each framework train one model on all workers."""

from __future__ import annotations

import re
from functools import partial

import lightning
import pytest
import torch
from accelerate import Accelerator
from torch.utils.data import DataLoader

from frameworks.attached_lightning_on_ranks import Module
from frameworks.small import Samples, alike, digest, model_of, shared_folder
from localsgd.torch import LocalSGD
from support.pages import ROOT, blocks, program

PAGE = ROOT / "docs/trainers.md"
DIFFS = dict(zip(("lightning", "accelerate"), blocks(PAGE, "diff"), strict=True))


@pytest.mark.filterwarnings("ignore")
@pytest.mark.parametrize(("name", "added"), [*zip(DIFFS, (2, 3), strict=True)])
def test_a_script_only_gets_a_few_more_lines(comm, name, added, monkeypatch):
    assert re.findall(r"^[+-]", DIFFS[name], re.MULTILINE) == ["+"] * added
    monkeypatch.chdir(shared_folder(comm))
    module = Module()
    model = module.model = model_of(comm)
    before = comm.collect(digest(model.state_dict()))
    names = {
        "method": partial(LocalSGD, period=8),
        "Trainer": lightning.Trainer,
        "Accelerator": Accelerator,
        "model": model,
        "module": module,
        "optimizer": torch.optim.AdamW(model.parameters()),
        "loader": DataLoader(Samples(), 2),
    }
    exec(re.sub(r"^.", "", DIFFS[name], flags=re.MULTILINE), names)
    assert alike(comm, model) and digest(model.state_dict()) not in before


@pytest.mark.filterwarnings("ignore")
def test_the_program_for_transformers_learns_one_model_in_local_steps(comm, monkeypatch):
    monkeypatch.chdir(shared_folder(comm))
    names = {}
    exec(program(PAGE), names)
    assert alike(comm, names["model"])
    # A round after every 8 of the 40 steps, and perhaps a flush.
    assert names["trainer"].averaged.rounds in (5, 6)
    # Guessing among 64 tokens has a loss of 4.16.
    assert names["trainer"].state.log_history[-1]["train_loss"] < 3
