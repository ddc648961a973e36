"""The manual's loop, stopped and started again."""

import pytest
import torch
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

from localsgd import run_threads, solo
from localsgd.torch import Checkpoints, LocalSGD, ShardSampler, every


@pytest.mark.filterwarnings("ignore:the checkpoint was saved by 4 ranks")
def test_a_schedule_keeps_its_length_on_fewer_ranks(tmp_path):
    def job(comm, last_epoch):
        model = nn.Linear(2, 1)
        sampler = ShardSampler(128, 4, comm=comm)
        optimizer = LocalSGD(torch.optim.SGD(model.parameters(), 0.1), 4, model=model, comm=comm)
        scheduler = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, 4 * len(sampler))
        parts = {"model": model, "optimizer": optimizer, "rate": scheduler, "sampler": sampler}
        with Checkpoints(tmp_path, parts, comm, when=every(8)) as saves:
            saves.load()
            for _ in range(sampler.epoch, last_epoch):
                for batch in sampler:
                    optimizer.zero_grad()
                    model(torch.ones(len(batch), 2)).square().mean().backward()
                    optimizer.step()
                    scheduler.step()
                    saves.after(optimizer.steps)
        return optimizer.steps, scheduler.get_last_lr()[0]

    run_threads(4, job, 2)
    assert run_threads(2, job, 4) == [(32, pytest.approx(0))] * 2


@pytest.mark.parametrize("stop", [6, 8])
def test_dropout_resumes_bit_for_bit_within_an_epoch_and_at_its_end(tmp_path, stop):
    def job(folder, stop=None):
        torch.manual_seed(0)
        sampler = ShardSampler(32, 8, comm=solo())
        data = TensorDataset(torch.randn(32, 8))
        loader = DataLoader(data, batch_sampler=sampler)
        model = nn.Sequential(nn.Linear(8, 32), nn.Dropout(0.5), nn.Linear(32, 8))
        optimizer = LocalSGD(torch.optim.AdamW(model.parameters()), 4, model=model, comm=solo())
        parts = {"model": model, "optimizer": optimizer, "sampler": sampler}
        parts["dropout"] = torch.default_generator
        with Checkpoints(tmp_path / folder, parts, solo(), when=every(2)) as saves:
            saves.load()
            for _ in range(sampler.epoch, 3):
                for (x,) in loader:
                    optimizer.zero_grad()
                    (model(x) - x).square().mean().backward()
                    optimizer.step()
                    saves.after(optimizer.steps)
                    if optimizer.steps == stop:
                        return None
        return model[0].weight

    job("stopped", stop)
    assert torch.equal(job("stopped"), job("whole"))
