"""``AutoSGD`` in programs that went wrong with other libraries' compression or tuning."""

from __future__ import annotations

from contextlib import nullcontext
from copy import deepcopy
from functools import partial

import pytest
import torch
from torch import nn
from torch.optim import Adamax, AdamW, NAdam, RAdam
from torch.optim.lr_scheduler import LinearLR

from localsgd import run_threads
from localsgd.simulate import simulate
from localsgd.torch import AutoSGD
from localsgd.tuning import Setting, with_momentum

LOCAL = {0: with_momentum(Setting(8, 2), "adam").options()}
DIRECT = {0: with_momentum(Setting(8, 1, direct=True), "adam", workers=2).options()}
EIGHT_BITS = {0: {"bits": 8}}


def seeded(model):
    random = torch.Generator().manual_seed(0)
    for param in model.parameters():
        param.data = 0.2 * torch.randn(param.shape, generator=random)
    return model


def network():
    return seeded(nn.Sequential(nn.Linear(16, 64), nn.Tanh(), nn.Linear(64, 16)))


def draws(rank, step):
    return torch.Generator().manual_seed(100 * step + rank)


def copying(model, rank, step, count=16):
    x = torch.randn(count, 16, generator=draws(rank, step))
    return (model(x.to(next(model.parameters()).dtype)).float() - x).square().mean()


def trained(start, loss_of, steps, settings, inner=AdamW, lr=0.003, flush_every=0):
    """The model after synchronous training with the mean loss of two workers, and with AutoSGD."""

    def train(ranks, comm=None):
        model = deepcopy(start)
        optimizer = inner(model.parameters(), lr=lr, weight_decay=0)
        if comm is not None:
            optimizer = AutoSGD(optimizer, model=model, comm=comm, settings=settings)
        scheduler = LinearLR(optimizer, 1.0, 0.0, steps)
        for step in range(1, steps + 1):
            optimizer.zero_grad()
            torch.stack([loss_of(model, rank, step) for rank in ranks]).mean().backward()
            optimizer.step()
            scheduler.step()
            if comm is not None and step % (flush_every or steps) == 0:
                optimizer.flush()
        return model.requires_grad_(False)

    return train([0, 1]), run_threads(2, lambda comm: train([comm.rank], comm), hosts="1+1")[0]


def progress(start, steps, settings=LOCAL, **options):
    """How far the loss falls with local steps, relative to synchronous training."""
    models = start, *trained(start, copying, steps, settings, **options)
    first, synchronous, local = (copying(it, 9, 0, 2000).item() for it in models)
    return (first - local) / (first - synchronous)


def on_link(work, rate):
    return simulate(work, workers=2, step_time_s=1.0, network=f"wan={rate},1ms").results[0]


def test_a_parameter_with_tiny_gradients_learns_with_gradients_in_8_bits():
    class Scaled(nn.Linear):
        def forward(self, x):
            return nn.functional.linear(x, self.weight) + 1e-5 * self.bias + 3

    start = seeded(Scaled(16, 16))
    model = nn.Sequential(start, seeded(nn.LayerNorm(16)))
    synchronous, found = (it[0].bias - start.bias for it in trained(model, copying, 20, EIGHT_BITS))
    assert synchronous.abs().max() > 0.02
    assert (found - synchronous).norm() < 0.1 * synchronous.norm()


@pytest.mark.long
@pytest.mark.parametrize(
    ("settings", "most"), [(EIGHT_BITS, 0), (LOCAL, 0.02), (DIRECT, 0.03)], ids=["8", "2", "1"]
)
def test_rows_without_gradients_do_not_drift(settings, most):
    start = seeded(nn.Embedding(40, 16, padding_idx=0))

    def loss_of(model, rank, step):
        return (model(torch.randint(20, (16,), generator=draws(rank, step))) - 1).square().mean()

    moved = (trained(start, loss_of, 200, settings, lr=0.01)[1].weight - start.weight).abs()
    assert moved[1:20].mean() > 0.5 and moved[[0, *range(20, 40)]].max() <= most


@pytest.mark.long
@pytest.mark.parametrize("flush_every", [1, 5, 12])
def test_a_flush_after_each_short_epoch_keeps_the_outer_momentum(flush_every):
    assert progress(network(), 60, flush_every=flush_every) > 0.95


@pytest.mark.long
@pytest.mark.parametrize("inner", [AdamW, NAdam, RAdam, Adamax])
def test_outer_momentum_makes_up_for_the_lower_rate_within_a_few_rounds(inner):
    assert progress(network(), 64, inner=inner) > 0.95


@pytest.mark.long
@pytest.mark.parametrize("settings", [LOCAL, DIRECT], ids=["2", "1"])
def test_the_lower_rate_does_not_stall_parameters_in_bfloat16(settings):
    assert progress(network().bfloat16(), 200, settings, lr=5e-4) > 0.75


@pytest.mark.long
def test_backward_passes_outside_no_sync_do_not_lengthen_the_period():
    def work(comm, skips):
        model = network()
        optimizer = AutoSGD(AdamW(model.parameters()), model=model, comm=comm)
        for step in range(10):
            optimizer.zero_grad()
            for index in range(8):
                with optimizer.no_sync() if skips and index < 7 else nullcontext():
                    copying(model, comm.rank, step).backward()
            optimizer.step()
        return optimizer.setting

    careful, careless = (on_link(partial(work, skips=it), "8kbit/s") for it in (True, False))
    assert careless == careful and careful.period == 8


@pytest.mark.long
def test_two_models_that_share_a_link_both_learn_to_wait_little():
    def work(comm):
        models = network(), network()
        optimizers = [AutoSGD(AdamW(it.parameters()), model=it, comm=comm) for it in models]
        for step in range(140):
            if step == 60:
                begin_s = comm.computed()
            for model, optimizer in zip(models, optimizers, strict=True):
                optimizer.zero_grad()
                copying(model, comm.rank, step).backward()
                optimizer.step()
        return (comm.computed() - begin_s) / 80

    # A synchronous step of both would take over 100 s, and one with repeated probes 3 s.
    assert on_link(work, "1kbit/s") < 1.25
