"""The changes that the manual shows for each framework train one model on all workers."""

from __future__ import annotations

import re

import lightning
import pytest
import torch
import transformers
from accelerate import Accelerator
from torch.utils.data import DataLoader

from frameworks.attached_lightning_on_ranks import Module
from frameworks.small import Samples, alike, digest, model_of, shared_folder
from support.pages import ROOT, blocks

DIFFS = dict(
    zip(
        ("transformers", "lightning", "accelerate"),
        blocks(ROOT / "docs/frameworks.md", "diff"),
        strict=True,
    )
)


@pytest.mark.filterwarnings("ignore")
@pytest.mark.parametrize(("name", "added"), [*zip(DIFFS, (3, 2, 3), strict=True)])
def test_a_script_only_gets_a_few_more_lines(comm, name, added, monkeypatch):
    assert re.findall(r"^[+-]", DIFFS[name], re.MULTILINE) == ["+"] * added
    monkeypatch.chdir(shared_folder(comm))
    module = Module()
    model = module.model = model_of(comm)
    before = comm.collect(digest(model.state_dict()))
    names = {
        "TrainingArguments": transformers.TrainingArguments,
        "Trainer": lightning.Trainer if name == "lightning" else transformers.Trainer,
        "Accelerator": Accelerator,
        "model": model,
        "module": module,
        "optimizer": torch.optim.AdamW(model.parameters()),
        "data": Samples(),
        "loader": DataLoader(Samples(), 2),
    }
    exec(re.sub(r"^.", "", DIFFS[name], flags=re.MULTILINE), names)
    assert alike(comm, model) and digest(model.state_dict()) not in before
