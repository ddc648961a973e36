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
from transformers import Trainer

from frameworks.small import Model, Samples, assert_close, digest, shared_folder
from frameworks.trainers import StopAt, llama, log_of, recorded, sentences, trainer
from localsgd import MismatchError, solo
from localsgd.frameworks import attach
from localsgd.torch import AutoSGD, LocalSGD, ShardSampler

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
    made.prepare(DataLoader(range(320), batch_size=8))
    assert comm.collect(comm.rank) == [*range(comm.size)]


def test_unequal_loaders_from_different_lines_are_refused_when_they_are_trained_on(comm):
    made = attach(Accelerator(), AutoSGD)
    if comm.rank == 0:
        loader = made.prepare(DataLoader(range(320), batch_size=16))
    else:
        loader = made.prepare(DataLoader(range(320), batch_size=4))
    batches = iter(loader)
    loss = next(batches).float().requires_grad_().sum()
    with pytest.raises(MismatchError, match=r"batch_size must .* got \[16, 4"):
        made.backward(loss)
    assert [*batches]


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


def test_lightning_with_an_unequal_sampler_is_one_process(comm):
    loader = unequal_loader(comm)
    assert_close(fit(loader, use_distributed_sampler=False), in_one_process(comm))


def test_lightning_refuses_other_loaders_with_unequal_batch_sizes(comm):
    with pytest.raises(MismatchError, match=r"batches=.*ShardSampler.*use_distributed_sampler"):
        fit(DataLoader(Samples(), batch_size=2 if comm.rank else 9))


def unlike_trainer(comm, first, others, folder=None, **changed):
    """A trainer with the batch size and accumulation of the first rank, or of the others."""
    size, accumulation = others if comm.rank else first
    sizes = {"per_device_train_batch_size": size, "gradient_accumulation_steps": accumulation}
    plain = {"max_steps": -1, "num_train_epochs": 2, "warmup_steps": 0, "logging_steps": 1}
    options = {**plain, "lr_scheduler_type": "constant", **sizes, **changed}
    return trainer(folder or shared_folder(comm), **options)


def batches_by_step(made):
    """A list that gets the numbers of this worker's samples in every step."""
    batches, steps, take = recorded(made), [], made.get_batch_samples

    def taking(*given):
        found = take(*given)
        steps.append([int(ids[0]) for batch in found[0] for ids in batch["input_ids"]])
        return found

    made.get_batch_samples = taking
    return batches, steps


class MeanLoss(nn.Module):
    """A model whose loss is the mean of its batch, without a count of tokens."""

    def __init__(self):
        super().__init__()
        torch.manual_seed(0)
        self.table = nn.Embedding(200, 1)

    def forward(self, input_ids, labels):
        return {"loss": (self.table(input_ids) - 1).square().mean()}


@pytest.mark.parametrize(
    ("make", "first", "others", "count"),
    [
        (llama, (6, 1), (2, 1), 27),
        (llama, (4, 1), (1, 3), 29),
        (MeanLoss, (3, 2), (2, 1), 31),
        (MeanLoss, (2, 3), (2, 1), 25),
    ],
)
def test_a_trainer_with_unequal_shares_is_one_process(comm, make, first, others, count):
    made = unlike_trainer(comm, first, others, model=make(), data=sentences(count))
    attach(made, SYNCHRONOUS)
    batches, steps = batches_by_step(made)
    made.train()
    assert max(len(it["labels"]) for it in batches) == (others if comm.rank else first)[0]
    assert_is_one_process(comm, made, make(), steps)


def assert_is_one_process(comm, made, model, steps):
    """Two epochs have every sample once, and their steps give the same model and log."""
    data, count = made.train_dataset, len(made.train_dataset)
    steps = [sum(parts, []) for parts in zip(*comm.collect(steps), strict=True)]  # noqa: RUF017
    seen = [index for step in steps for index in step]
    assert sorted(seen[:count]) == sorted(seen[count:]) == [*range(count)]
    assert seen[:count] != seen[count:]
    losses = []
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    for step in steps:
        optimizer.zero_grad()
        loss = model(**torch.utils.data.default_collate([data[it] for it in step]))["loss"]
        loss.backward()
        nn.utils.clip_grad_norm_(model.parameters(), 1.0)
        optimizer.step()
        losses.append(loss.item())
    assert_close(made.model, model)
    epochs = [2 * (1 + index) / len(steps) for index in range(len(steps))]
    assert [it["epoch"] for it in log_of(made)[:-1]] == pytest.approx(epochs)
    assert [it["loss"] for it in log_of(made)[:-1]] == pytest.approx(losses, abs=1e-4)


def test_the_same_shares_in_other_batches_and_precision_have_the_samples_of_equal_ones(comm):
    found = []
    for others, bf16 in [((4, 1), False), ((2, 2), comm.rank == 0)]:
        made = unlike_trainer(comm, (4, 1), others, data=sentences(24), bf16=bf16, use_cpu=True)
        found.append(batches_by_step(attach(made, partial(LocalSGD, period=2)))[1])
        made.train()
    assert found[0] == found[1]


def test_unequal_shares_resume_bit_for_bit(comm):
    def train(folder, *, stop=None, resume=None):
        made = unlike_trainer(comm, (2, 2), (1, 3), folder, save_strategy="steps", save_steps=1)
        if stop:
            made.add_callback(StopAt(stop))
        attach(made, partial(LocalSGD, period=2)).train(resume)
        return digest(made.model.state_dict())

    folder = shared_folder(comm)
    train(folder, stop=5)
    assert train(folder, resume=True) == train(shared_folder(comm))


class Gathering(Trainer):
    def compute_loss(self, model, inputs, **others):
        self.accelerator.gather(inputs["labels"])
        return super().compute_loss(model, inputs, **others)


def test_unequal_shares_are_refused_where_they_cannot_work(comm):
    for options, of_attach, reason in [
        ({}, {"deal": False}, "with deal=False"),
        ({"kind": Gathering}, {}, "if the trainer gathers tensors"),
    ]:
        made = attach(unlike_trainer(comm, (4, 1), (1, 2), **options), SYNCHRONOUS, **of_attach)
        with pytest.raises(ValueError, match=f"must be equal on every rank {reason}"):
            made.train()
    attach(unlike_trainer(comm, (4, 1), (1, 2), kind=Gathering), SYNCHRONOUS, gather="own").train()


@pytest.mark.parametrize("processes", [0, 1])
def test_a_trainer_by_speed_gives_the_faster_worker_its_largest_batches(
    comm, monkeypatch, processes
):
    clock, model = [0.0], MeanLoss()

    def compute(module, others, given):
        clock[0] += len(given["labels"]) * (9 if comm.rank else 1)

    monkeypatch.setattr(comm, "computed", lambda: clock[0])
    model.register_forward_pre_hook(compute, with_kwargs=True)
    data = [dict.fromkeys(["input_ids", "labels"], torch.tensor([it])) for it in range(149)]
    made = unlike_trainer(
        comm, (3, 2), (3, 2), model=model, data=data, dataloader_num_workers=processes * comm.rank
    )
    batches, steps = batches_by_step(attach(made, SYNCHRONOUS, by_speed=True, largest=4))
    made.train()
    assert max(len(it["labels"]) for it in batches) == (3 if comm.rank else 4)
    assert comm.collect(len(steps[-3]))[0] == 8
    assert_is_one_process(comm, made, MeanLoss(), steps)
