"""Trainings of two workers in each framework, each with a checkpoint within a period.

    localsgd run -n 2 tests/released/framework_runs.py tests/released/VERSION/frameworks

writes the samples, with the results of the uninterrupted runs in ``results.json``.
"""

from __future__ import annotations

import json
import sys
from functools import partial
from pathlib import Path

import torch
from torch import nn
from torch.utils.data import DataLoader

from localsgd.frameworks import attach, connect
from localsgd.torch import AutoSGD, DiLoCo

AVERAGING = partial(DiLoCo, period=3)
AUTO = partial(AutoSGD, settings={2: {"period": 5, "outer_momentum": 0.5, "lr_factor": 0.5}})
DATA = [{"inputs": torch.sin(torch.arange(3.0) + 3 * index)} for index in range(18)]


class Model(nn.Module):
    def __init__(self):
        super().__init__()
        torch.manual_seed(0)
        self.layers = nn.Sequential(nn.Linear(3, 3), nn.Dropout(0.3), nn.Linear(3, 1))
        # Rounds did not average these buffers, which do not change the parameters.
        self.norm = nn.BatchNorm1d(3, affine=False)

    def forward(self, inputs):
        self.norm(torch.cat([inputs, 2 * inputs]))
        return {"loss": (self.layers(inputs) - inputs[:, :1]).square().mean()}


def sgd(model):
    return torch.optim.SGD(model.parameters(), 0.1, momentum=0.5)


def with_transformers(folder, resume, attached=None):
    from transformers import Trainer, TrainingArguments

    from localsgd.frameworks.transformers import LocalSGDTrainer

    model, options = Model(), {"report_to": [], "disable_tqdm": True, "use_cpu": True}
    args = TrainingArguments(
        str(folder), max_steps=7, save_steps=4, per_device_train_batch_size=2, **options
    )
    parts = {"train_dataset": DATA, "optimizers": (sgd(model), None)}
    if attached:
        attach(Trainer(model, args, **parts), attached).train(resume)
    else:
        LocalSGDTrainer(model, args, **parts, averaging=AVERAGING).train(resume)
    return model


def with_accelerate(folder, resume, attached=None):
    from accelerate import Accelerator

    from localsgd.frameworks.accelerate import LocalSGDAccelerator

    model = Model()
    if attached:
        accelerator = attach(Accelerator(cpu=True), attached)
    else:
        accelerator = LocalSGDAccelerator(AVERAGING, cpu=True)
    model, optimizer, loader = accelerator.prepare(model, sgd(model), DataLoader(DATA, 2))
    if resume:
        accelerator.load_state(folder)
    for epoch in range(resume, 2):
        for batch in loader:
            accelerator.backward(model(**batch)["loss"])
            optimizer.step()
            optimizer.zero_grad()
        if epoch == 0:
            accelerator.save_state(folder)
    accelerator.flush()
    return model


def with_lightning(folder, resume, attached=None):
    from lightning.pytorch import LightningModule, Trainer
    from lightning.pytorch.callbacks import ModelCheckpoint

    from localsgd.frameworks.lightning import LocalSGDStrategy

    class Module(LightningModule):
        def __init__(self):
            super().__init__()
            self.model = Model()
            self.model.layers[1].p = 0.0  # Lightning does not save random states

        def training_step(self, batch, index):
            return self.model(**batch)["loss"]

        def configure_optimizers(self):
            return sgd(self)

    module, strategy = Module(), "auto" if attached else LocalSGDStrategy(AVERAGING)
    saving = ModelCheckpoint(folder, "{epoch}", save_top_k=-1)
    quiet = {"logger": False, "enable_progress_bar": False, "enable_model_summary": False}
    trainer = Trainer(max_epochs=2, accelerator="cpu", strategy=strategy, callbacks=saving, **quiet)
    if attached:
        attach(trainer, attached)
    path = Path(folder) / "epoch=0.ckpt" if resume else None
    trainer.fit(module, DataLoader(DATA, 2, shuffle=True), ckpt_path=path)
    return module


RUNS = {
    "transformers": with_transformers,
    "accelerate": with_accelerate,
    "lightning": with_lightning,
}
RUNS |= {f"{name}-attached": partial(run, attached=AUTO) for name, run in RUNS.items()}


def values(model):
    return torch.cat([param.flatten() for param in model.parameters()]).tolist()


if __name__ == "__main__":
    comm, parent = connect(), Path(sys.argv[1])
    results = {name: values(run(parent / name, resume=False)) for name, run in RUNS.items()}
    if comm.rank == 0:
        (parent / "results.json").write_text(json.dumps(results) + "\n")
