"""``SharedDiLoCo`` with modules and data loaders."""

import os
import signal
import subprocess
import sys
from collections import defaultdict
from functools import partial

import pytest
import torch
from safetensors.torch import load_file
from torch import nn
from torch.optim.lr_scheduler import LambdaLR
from torch.utils.data import DataLoader, WeightedRandomSampler

from localsgd import run_threads, solo
from localsgd.cli.sites import export_model
from localsgd.operations.checkpoint import Preempted
from localsgd.operations.checkpoint.preemption import SIGNALS
from localsgd.torch import SharedDiLoCo
from support.site_jobs import PLAIN, assert_once_per_epoch, in_threads, merges
from support.watchdog import JOB_S, WAIT_S


class Tally(nn.Module):
    def __init__(self, samples):
        super().__init__()
        self.seen = nn.Parameter(torch.zeros(samples))

    def forward(self, indices):
        return -self.seen[indices].sum()


def tally(store, samples, **options):
    model = Tally(samples)
    inner = torch.optim.SGD(model.parameters(), lr=1.0)
    return model, SharedDiLoCo(inner, store, 4, model=model, comm=solo(), **PLAIN, **options)


def test_a_scheduler_of_torch_is_refused_before_the_run_begins(tmp_path):
    _, optimizer = tally(tmp_path / "run", 8)
    scheduler = LambdaLR(optimizer, lambda step: 1 / (1 + step))
    with pytest.raises(ValueError, match=f"got a {type(scheduler).__name__}.*pass rate="):
        optimizer.batches(8, 2)
    assert not (tmp_path / "run").exists()


@pytest.mark.filterwarnings("ignore:This DataLoader will create", "ignore:.*fork")
@pytest.mark.parametrize("persistent", [True, pytest.param(False, marks=pytest.mark.long)])
def test_a_loader_that_reads_ahead_loses_nothing_when_its_site_is_dropped_or_dies(
    persistent, tmp_path
):
    loader = DataLoader(
        range(101), 2, num_workers=1, prefetch_factor=12, persistent_workers=persistent
    )
    trained, spoiled = defaultdict(list), []

    def job(dies_after):
        model, optimizer = tally(tmp_path, 101, lost_after_s=0.05 if dies_after else 60)
        with optimizer:
            for batch in optimizer.batches(loader):
                trained[optimizer.site] += batch.tolist()
                optimizer.zero_grad()
                is_spoiled = not dies_after and optimizer.steps == 9
                spoiled.extend([optimizer.site] * is_spoiled)
                (model(batch) * (torch.nan if is_spoiled else 1)).backward()
                optimizer.step()
                if optimizer.steps == dies_after:
                    raise KeyboardInterrupt
        return model.seen.detach().numpy()

    with pytest.raises(KeyboardInterrupt):
        job(dies_after=15)
    assert_once_per_epoch(tmp_path, [trained], job(dies_after=None))
    assert [[*it.refused] for it in merges(tmp_path) if it.refused] == [[str(*spoiled)]]


@pytest.mark.parametrize("kind", [torch.optim.AdamW, torch.optim.RMSprop, torch.optim.RAdam])
def test_a_new_job_takes_steps_as_short_as_those_of_the_last_would_be(kind, tmp_path):
    def make():
        model = nn.Conv2d(2, 3, 2).to(memory_format=torch.channels_last)
        return model, kind(model.parameters(), lr=0.01, weight_decay=0)

    def step(model, optimizer, gradient):
        before = model.weight.detach().clone()
        for param in model.parameters():
            param.grad = torch.full_like(param, gradient)
        optimizer.step()
        return (model.weight - before).abs().max().item()

    for gradient, steps in [(100.0, 20), (1.0, 2)]:
        model, inner = make()
        with SharedDiLoCo(inner, tmp_path, "auto", model=model, comm=solo()) as optimizer:
            batches = zip(range(steps), optimizer.batches(1000, 1), strict=False)
            moves = [step(model, optimizer, gradient) for _ in batches]
    model, plain = make()
    wanted = [step(model, plain, it) for it in 20 * [100.0] + [1.0, 1.0]]
    # It lacks the first moment of the large gradients.
    assert moves[1] < 1.02 * wanted[-1] and moves[1] < moves[0] / 10


class Net(nn.Module):
    """Has tied, frozen and channels-last weights, and a batch norm."""

    def __init__(self):
        super().__init__()
        self.conv = nn.Conv2d(2, 3, 2).to(memory_format=torch.channels_last)
        self.norm, self.first, self.second = nn.BatchNorm1d(3), nn.Linear(3, 3), nn.Linear(3, 3)
        self.second.weight = self.first.weight
        self.second.bias.requires_grad_(False).fill_(0.5)

    def forward(self, inputs):
        return self.second(self.first(self.norm(self.conv(inputs).flatten(1))))


def test_sites_end_with_one_model_which_export_gives_to_load_state_dict(tmp_path):
    data = torch.randn(61, 2, 2, 2) + 1

    def job(comm, batch):
        model = Net()
        inner = torch.optim.AdamW(model.parameters(), lr=0.05)
        optimizer = SharedDiLoCo(inner, tmp_path / "run", 3, model=model, comm=comm)
        scheduler, rates = LambdaLR(optimizer, lambda _: 1 - optimizer.progress), []
        for inputs in optimizer.batches(DataLoader(data, batch, shuffle=True), epochs=3):
            optimizer.zero_grad()
            loss = (model(inputs) - 1).square().mean()
            loss.backward()
            optimizer.record_loss(loss)
            optimizer.step()
            scheduler.step()
            rates += scheduler.get_last_lr()
        return model.state_dict(), rates

    found = in_threads(
        partial(run_threads, 2, job, 4, deadline_s=WAIT_S), partial(run_threads, 1, job, 6)
    )
    (first, rates), (second, _), (third, more) = *found[0], *found[1]
    export_model(str(tmp_path / "run"), tmp_path / "model")
    loaded = Net()
    keys = loaded.load_state_dict(load_file(tmp_path / "model"), strict=False)
    assert (keys.missing_keys, keys.unexpected_keys) == (["second.bias"], [])
    for other in (second, third, loaded.state_dict()):
        torch.testing.assert_close(other, first, rtol=0, atol=0)
    assert first["norm.num_batches_tracked"] > 0 and min(rates + more) < 0.02
    assert any(merge.loss for merge in merges(tmp_path / "run"))


def test_a_step_that_a_scaler_skips_counts_and_bfloat16_is_exported(tmp_path):
    model, optimizer = tally(tmp_path / "scaled", 8)
    scaler = torch.amp.GradScaler("cpu", init_scale=4.0)
    for indices in optimizer.batches(8, 2, shuffle=False):
        optimizer.zero_grad()
        scaler.scale(model(indices) * (torch.inf if 2 in indices else 1)).backward()
        scaler.step(optimizer)
        scaler.update()
    assert model.seen.tolist() == [1, 1, 0, 0, 1, 1, 1, 1]

    model = Tally(8).bfloat16()
    inner = torch.optim.SGD(model.parameters(), lr=1.0)
    optimizer = SharedDiLoCo(inner, tmp_path / "half", model=model, comm=solo())
    for indices in optimizer.batches(8, 2):
        optimizer.zero_grad()
        model(indices).backward()
        optimizer.step()
    export_model(str(tmp_path / "half"), tmp_path / "model")
    torch.testing.assert_close(load_file(tmp_path / "model")["seen"], torch.ones(8).bfloat16())


def test_what_the_run_cannot_follow_is_refused(tmp_path):
    model, optimizer = tally(tmp_path, 10)
    with pytest.raises(TypeError, match="needs model="):
        SharedDiLoCo(torch.optim.SGD(model.parameters()), tmp_path, comm=solo())
    weighted = DataLoader(range(10), 2, sampler=WeightedRandomSampler([1] * 10, 10))
    with pytest.raises(ValueError, match="got one with WeightedRandomSampler"):
        optimizer.batches(weighted)
    with optimizer:
        next(optimizer.batches(10, 2))
        optimizer.add_param_group({"params": [nn.Parameter(torch.zeros(1))]})
        with pytest.raises(ValueError, match="must keep the parameters"):
            optimizer.step()


def test_a_job_with_another_frozen_base_is_refused(tmp_path):
    def job(value):
        model = Net()
        model.second.bias.fill_(value)
        inner = torch.optim.SGD(model.parameters())
        with SharedDiLoCo(inner, tmp_path, model=model, comm=solo()) as optimizer:
            next(optimizer.batches(10, 2))

    job(1.0)
    job(1.0)
    with pytest.raises(ValueError, match="frozen parameters must have the same values"):
        job(2.0)


PREEMPTED = """
import sys, torch
from localsgd.torch import SharedDiLoCo

model = torch.nn.Linear(1, 1)
optimizer = SharedDiLoCo(torch.optim.SGD(model.parameters()), sys.argv[1], 8, model=model)
for batch in optimizer.batches(torch.utils.data.DataLoader(range(1000), 2, num_workers=2)):
    optimizer.step()
    if optimizer.steps == 5:
        print(flush=True)
        sys.stdin.readline()
"""


@pytest.mark.long
def test_sigterm_to_a_job_and_its_loaders_workers_saves_its_steps(tmp_path):
    """As Slurm sends it."""
    pipes = dict.fromkeys(("stdin", "stdout"), subprocess.PIPE)
    command = [sys.executable, "-c", PREEMPTED, tmp_path]
    with subprocess.Popen(command, start_new_session=True, **pipes) as job:
        job.stdout.readline()
        os.killpg(job.pid, signal.SIGTERM)
        job.communicate(b"\n", JOB_S)
    assert job.returncode == 75
    assert sum(samples for merge in merges(tmp_path) for _, samples, _ in merge.took) == 12


def test_a_signal_between_two_epochs_ends_the_job_with_its_steps_merged(tmp_path):
    (_, optimizer), handlers = tally(tmp_path, 6), {it: signal.getsignal(it) for it in SIGNALS}

    def train():
        for epoch in range(3):
            for _ in optimizer.batches(6, 2, epochs=3, epoch=epoch):
                optimizer.step()
            signal.raise_signal(signal.SIGUSR1)

    # Without it, a mistake would end the tests.
    signal.signal(signal.SIGUSR1, lambda *_: None)
    try:
        with pytest.raises(Preempted), optimizer:
            train()
    finally:
        for pair in handlers.items():
            signal.signal(*pair)
    assert optimizer.merged_samples == 8


def test_the_export_of_a_compiled_model_loads_into_a_plain_one(tmp_path):
    # As in what torch.compile returns, which takes seconds to load.
    model = nn.ModuleDict({"_orig_mod": Tally(4)})
    inner = torch.optim.SGD(model.parameters(), lr=1.0)
    optimizer = SharedDiLoCo(inner, tmp_path / "run", model=model, comm=solo(), **PLAIN)
    for indices in optimizer.batches(4, 4):
        model["_orig_mod"](indices).backward()
        optimizer.step()
    export_model(str(tmp_path / "run"), tmp_path / "model")
    found = {name: it.tolist() for name, it in load_file(tmp_path / "model").items()}
    assert found == {"seen": [1] * 4}
