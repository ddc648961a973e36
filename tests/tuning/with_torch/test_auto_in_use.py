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
from localsgd.tuning import Setting
from support.chosen import chosen

pytestmark = [pytest.mark.main, pytest.mark.ci]

EIGHT_BITS = {0: {"bits": 8}}
TWO_BITS = {0: chosen(2, link_steps=10)}
ONE_BIT = {0: {**chosen(2), "bits": 1}}
# The formula that longer periods and more workers get, as 0.7.0 logged it for these rounds.
HIGHER_RATE = {
    "lr_factor": 0.529,
    "lr_recovery": 0.3,
    "beta_power": 2.67,
    "mixing": 0.06,
    "outer_momentum": 0.687,
}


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


def loss_ratio(start, steps, settings=ONE_BIT, **options):
    """The held-out loss with local steps, relative to that of synchronous training."""
    models = trained(start, copying, steps, settings, **options)
    synchronous, local = (copying(model, 9, 0, 2000).item() for model in models)
    return local / synchronous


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
    ("settings", "rates"),
    [(EIGHT_BITS, 0), (TWO_BITS, 2), ({0: chosen(4)}, 3), (ONE_BIT, 3)],
    ids=["8", "2", "2 through owners", "1"],
)
def test_rows_without_gradients_do_not_drift(settings, rates):
    """The manual allows them as much as two or three steps of Adam."""
    start = seeded(nn.Embedding(40, 16, padding_idx=0))

    def loss_of(model, rank, step):
        return (model(torch.randint(20, (16,), generator=draws(rank, step))) - 1).square().mean()

    moved = (trained(start, loss_of, 200, settings, lr=0.01)[1].weight - start.weight).abs()
    assert moved[1:20].mean() > 0.5 and moved[[0, *range(20, 40)]].max() <= rates * 0.01


@pytest.mark.long
def test_a_flush_after_each_short_epoch_gives_the_loss_of_one_flush():
    once, *others = (loss_ratio(network(), 64, flush_every=epoch) for epoch in (64, 8, 1))
    # As in test_auto_flushes.py, twice the difference between seeds.
    assert max(others) < 1.1 * once


def excess_losses(inner, steps=64, **changes):
    """Above that of synchronous training: with the rule's outer momentum, and without any."""
    setting = Setting(**ONE_BIT[0] | changes)
    return [
        loss_ratio(network(), steps, {0: each.options()}, inner=inner) - 1
        for each in (setting, setting.plain)
    ]


@pytest.mark.long
def test_a_short_training_loses_nothing_at_its_best_rate():
    """DDP does best near a rate of 0.05, not at 0.003."""
    assert loss_ratio(network(), 64, lr=0.05) < 1


@pytest.mark.long
@pytest.mark.parametrize(
    ("inner", "steps", "limit", "limit_of_plain"),
    [
        (AdamW, 64, 0.87, 0.30),
        (AdamW, 256, 0.09, 0.08),
        (NAdam, 64, 0.49, 0.25),
        (RAdam, 64, 0.05, 0.03),
        (Adamax, 64, 0.48, 0.23),
    ],
)
def test_at_a_cautious_rate_the_default_setting_loses_at_most(inner, steps, limit, limit_of_plain):
    """The limits are about 0.01 above the measured losses."""
    excess, of_plain = excess_losses(inner, steps)
    assert excess < limit and of_plain < limit_of_plain


@pytest.mark.long
@pytest.mark.parametrize("inner", [AdamW, NAdam, RAdam])
def test_at_the_higher_rate_outer_momentum_makes_up_for_noise_within_a_few_rounds(inner):
    """It removes most of what plain averaging loses."""
    excess, of_plain = excess_losses(inner, **HIGHER_RATE)
    assert excess < of_plain / 2


@pytest.mark.long
def test_with_adamax_it_makes_up_for_a_third():
    excess, of_plain = excess_losses(Adamax, **HIGHER_RATE)
    assert excess < 0.157 and of_plain < 0.229


@pytest.mark.long
def test_bfloat16_learns_more_at_its_full_rate_than_at_the_lower_one_of_float32():
    """Fine-tuning at a rate near the rounding step of the weights, which is 2^-10 from 0.125 on."""
    teacher = network().requires_grad_(False)
    for param in teacher.parameters():
        param += 0.015 * torch.randn(param.shape, generator=draws(0, 0))

    def loss_of(model, rank, step, count=16):
        x = torch.randn(count, 16, generator=draws(rank, step))
        return (model(x.to(model[0].weight.dtype)).float() - teacher(x)).square().mean()

    def loss_with_setting_for(value_bytes):
        setting = chosen(2, link_steps=50 * value_bytes, value_bytes=value_bytes)
        assert setting["period"] == 16
        _, model = trained(network().bfloat16(), loss_of, 100, {0: setting}, lr=6e-4)
        return loss_of(model, 9, 0, 2000).item()

    assert loss_with_setting_for(2) < loss_with_setting_for(4)


@pytest.mark.long
def test_backward_passes_outside_no_sync_do_not_lengthen_the_period():
    def work(comm, skips):
        model = network()
        optimizer = AutoSGD(AdamW(model.parameters()), model=model, comm=comm, synchronous=False)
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
        optimizers = [
            AutoSGD(AdamW(it.parameters()), model=it, comm=comm, synchronous=False) for it in models
        ]
        for step in range(140):
            if step == 60:
                begin_s = comm.computed()
            for model, optimizer in zip(models, optimizers, strict=True):
                optimizer.zero_grad()
                copying(model, comm.rank, step).backward()
                optimizer.step()
        return (comm.computed() - begin_s) / 80

    # Each may wait for a tenth of the time, so both for a fifth. A synchronous step takes 100 s.
    assert on_link(work, "1kbit/s") < 1.25
