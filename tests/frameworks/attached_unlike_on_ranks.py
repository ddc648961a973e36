"""Frameworks on workers that differ in batch size, accumulation, precision or speed."""

from __future__ import annotations

from functools import partial

import pytest
import torch
from accelerate import Accelerator
from lightning.pytorch import LightningModule
from lightning.pytorch import Trainer as LightningTrainer
from torch import nn
from torch.utils.data import DataLoader

from frameworks.small import Model, Samples, assert_close
from localsgd import MismatchError, solo
from localsgd.frameworks import attach
from localsgd.torch import AutoSGD, ShardSampler

pytestmark = pytest.mark.filterwarnings("ignore", "error:a ShardSampler")

SYNCHRONOUS = partial(AutoSGD, settings={})


@pytest.mark.parametrize("is_alone", [False, True])
def test_accelerate_refuses_to_divide_loaders_with_unequal_batch_sizes(comm, is_alone):
    made, model = attach(Accelerator(), AutoSGD), nn.Linear(1, 1)
    others = [] if is_alone else [model, torch.optim.SGD(model.parameters(), 0.1)]
    with pytest.raises(MismatchError, match=r"batch_size must .* got \[16, 4.*ShardSampler"):
        made.prepare(*others, DataLoader(range(320), batch_size=4 if comm.rank else 16))


def test_one_rank_may_prepare_a_loader_without_the_others(comm):
    made = attach(Accelerator(), AutoSGD)
    if comm.rank == 0:
        made.prepare(DataLoader(range(320), batch_size=4))
    assert comm.collect(comm.rank) == [*range(comm.size)]


def new_model():
    torch.manual_seed(0)
    return Model()


def unequal_loader(comm, **options):
    sampler = ShardSampler(26, 2 if comm.rank else 9, comm=comm)
    return DataLoader(Samples(), batch_sampler=sampler, **options)


def in_one_process(comm):
    """The model after two epochs with the global batches of ``unequal_loader``."""
    model, sampler = new_model(), ShardSampler(26, 7 + 2 * comm.size, comm=solo())
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    for _ in range(2):
        for batch in DataLoader(Samples(), batch_sampler=sampler):
            optimizer.zero_grad()
            model(**batch)["loss"].backward()
            optimizer.step()
    return model


@pytest.mark.parametrize("processes", [0, 1])
def test_accelerate_with_an_unequal_sampler_is_one_process(comm, processes):
    made, model = attach(Accelerator(), SYNCHRONOUS), new_model()
    loader = unequal_loader(comm, num_workers=processes * comm.rank)
    model, optimizer, loader = made.prepare(model, torch.optim.SGD(model.parameters(), 0.1), loader)
    for _ in range(2):
        for batch in loader:
            optimizer.zero_grad()
            made.backward(model(**batch)["loss"])
            optimizer.step()
    assert_close(model, in_one_process(comm))


class Module(LightningModule):
    def __init__(self):
        super().__init__()
        self.model = new_model()

    def training_step(self, batch, index):
        return self.model(**batch)["loss"]

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), 0.1)


def fit(loader, **options):
    quiet = dict.fromkeys(["logger", "enable_checkpointing", "enable_progress_bar"], False)
    module, made = Module(), LightningTrainer(max_epochs=2, accelerator="cpu", **quiet, **options)
    attach(made, SYNCHRONOUS).fit(module, loader)
    return module.model


@pytest.mark.parametrize("processes", [0, 1])
def test_lightning_with_an_unequal_sampler_is_one_process(comm, processes):
    loader = unequal_loader(comm, num_workers=processes * comm.rank)
    assert_close(fit(loader, use_distributed_sampler=False), in_one_process(comm))
