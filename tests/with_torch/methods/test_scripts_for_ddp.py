"""Loops as people write them for DDP.

With ``settings={}`` each must train as under DDP, and with local steps as the formulas say.
"""

from __future__ import annotations

import warnings
from contextlib import nullcontext
from functools import partial

import pytest
import torch
import torch.distributed as dist
from torch import nn
from torch.nn.parallel import DistributedDataParallel
from torch.optim import SGD, AdamW, SparseAdam

from localsgd.torch import AutoSGD
from support.torch_ranks import run_ranks

STEPS, PERIOD, MOMENTUM, FACTOR = 8, 4, 0.5, 0.5
LOCAL = {0: {"period": PERIOD, "outer_momentum": MOMENTUM, "lr_factor": FACTOR}}


def batch(rank, step, part=0):
    return torch.randn(6, 4, generator=torch.Generator().manual_seed(100 * step + 10 * part + rank))


def mlp():
    return nn.Sequential(nn.Linear(4, 8), nn.Tanh(), nn.Linear(8, 4))


def error(model, x):
    return (model(x) - x).square().mean()


def plain(model, optimizer, rank, step, no_sync):
    optimizer.zero_grad()
    error(model, batch(rank, step)).backward()
    optimizer.step()


def spike_skipped_by_all(model, optimizer, rank, step, no_sync):
    for part in range(2):
        optimizer.zero_grad()
        loss = error(model, batch(rank, step, part))
        is_spike = torch.tensor(float((rank, step, part) == (1, 3, 0)))
        dist.all_reduce(is_spike, dist.ReduceOp.MAX)
        if not is_spike:
            loss.backward()
            optimizer.step()
            return


def accumulation(model, optimizer, rank, step, no_sync):
    with no_sync():
        error(model, batch(rank, step)).backward()
    error(model, batch(rank, step, 1)).backward()
    nn.utils.clip_grad_norm_(model.parameters(), 0.5)
    optimizer.step()
    optimizer.zero_grad()


def sharpness_aware(model, optimizer, rank, step, no_sync):
    x, params = batch(rank, step), [*model.parameters()]
    with no_sync():
        error(model, x).backward()
    before = [param.detach().clone() for param in params]
    for param in params:
        param.data += 0.05 * param.grad
    optimizer.zero_grad()
    error(model, x).backward()
    for param, values in zip(params, before, strict=True):
        param.data.copy_(values)
    optimizer.step()
    optimizer.zero_grad()


def gradient_penalty(model, optimizer, rank, step, no_sync):
    """The last bias gets no gradient."""
    optimizer.zero_grad()
    x = batch(rank, step).requires_grad_()
    (slope,) = torch.autograd.grad(model(x).sum(), x, create_graph=True)
    (slope.norm(dim=1) - 1).square().mean().backward()
    optimizer.step()


def gradient_penalty_for_ddp(model, optimizer, rank, step, no_sync):
    """DDP needs a gradient for every parameter."""
    optimizer.zero_grad()
    x = batch(rank, step).requires_grad_()
    (slope,) = torch.autograd.grad((out := model(x)).sum(), x, create_graph=True)
    ((slope.norm(dim=1) - 1).square().mean() + 0 * out.sum()).backward()
    optimizer.step()


def submodules_called_directly(model, optimizer, rank, step, no_sync):
    """DDP would not see this."""
    plain(lambda x: model[2](model[1](model[0](x))), optimizer, rank, step, no_sync)


def gradients_by_hand(model, optimizer, rank, step, no_sync):
    params = [*model.parameters()]
    found = torch.autograd.grad(error(model, batch(rank, step)), params)
    for param, gradient in zip(params, found, strict=True):
        param.grad = gradient
    optimizer.step()


def saliency_on_rank_0(model, optimizer, rank, step, no_sync):
    if rank == 0 and step % 3 == 0:
        module = getattr(model, "module", model)
        module.eval()(batch(0, 99).requires_grad_()).sum().backward()
        module.train()
    dist.barrier()
    plain(model, optimizer, rank, step, no_sync)


def in_eval_mode(model, optimizer, rank, step, no_sync):
    accumulation(model.eval(), optimizer.zero_grad() or optimizer, rank, step, no_sync)


def second_loss_without_dropout(model, optimizer, rank, step, no_sync):
    optimizer.zero_grad()
    error(model, batch(rank, step)).backward()
    error(model.eval(), batch(rank, step, 1)).backward()
    model.train()
    if step:
        nn.utils.clip_grad_norm_(model.parameters(), 0.5)
    optimizer.step()


def adversarial_batches_now_and_then(model, optimizer, rank, step, no_sync):
    x = batch(rank, step)
    optimizer.zero_grad()
    for _ in range(2 * (step % 3 == 2)):
        error(model, x.requires_grad_()).backward()
        x = (x + 0.1 * x.grad.sign()).detach()
        with warnings.catch_warnings():
            warnings.filterwarnings("ignore", "gradients were discarded")
            optimizer.zero_grad()
    error(model, x).backward()
    optimizer.step()


class Tied(nn.Module):
    def __init__(self):
        super().__init__()
        self.encode, self.decode = nn.Linear(4, 4), nn.Linear(4, 4)
        self.decode.weight = self.encode.weight
        self.register_buffer("angles", torch.arange(4.0).cos(), persistent=False)
        self.register_buffer("mask", torch.ones(4, 4).tril())

    def forward(self, x):
        return self.decode((self.encode(x) * self.angles).tanh() @ self.mask)


class Experts(nn.Module):
    def __init__(self):
        super().__init__()
        self.experts = nn.ModuleList(nn.Linear(4, 4) for _ in range(3))

    def forward(self, x):
        return self.experts[int(x[0].argmax()) % 3](x)


class Centered(nn.Module):
    """A moving average in a buffer that the forward pass reads."""

    def __init__(self):
        super().__init__()
        # A bias before the norm would have only rounding errors as gradient, which Adam magnifies.
        self.layer, self.norm = nn.Linear(4, 4, bias=False), nn.BatchNorm1d(4)
        self.register_buffer("center", torch.zeros(4))

    def forward(self, x):
        self.center.data.lerp_(x.mean(0), 0.5)
        return self.norm(self.layer((x - self.center).tanh()))


class Lookup(nn.Module):
    def __init__(self):
        super().__init__()
        self.table = nn.Embedding(30, 4, sparse=True)

    def forward(self, x):
        return self.table((5 * x[:, 0].abs()).long())


adamw, sgd = partial(AdamW, eps=1e-3), partial(SGD, momentum=0.9)
# The model, its optimizer, the loop, and the loop for DDP if that needs another.
SCRIPTS = {
    "a loss spike that all skip": (mlp, adamw, spike_skipped_by_all, None),
    "accumulation": (mlp, adamw, accumulation, None),
    "SAM": (mlp, sgd, sharpness_aware, None),
    "gradient penalty": (mlp, sgd, gradient_penalty, gradient_penalty_for_ddp),
    "submodules": (mlp, adamw, submodules_called_directly, plain),
    "autograd.grad": (mlp, adamw, gradients_by_hand, plain),
    "saliency map": (mlp, adamw, saliency_on_rank_0, None),
    "eval mode": (mlp, adamw, in_eval_mode, None),
    "a second pass in eval mode": (mlp, adamw, second_loss_without_dropout, None),
    "adversarial batches": (mlp, sgd, adversarial_batches_now_and_then, None),
    "tied weights and constant buffers": (Tied, adamw, plain, None),
    "unused experts": (Experts, adamw, plain, None),
    "moving average": (Centered, adamw, plain, None),
    "sparse embedding": (Lookup, SparseAdam, plain, None),
}


def made(kind):
    torch.manual_seed(0)
    return kind()


def with_autosgd(script, rank, settings):
    kind, inner, loop, _ = script
    model = made(kind)
    optimizer = AutoSGD(inner(model.parameters(), lr=0.05), model=model, settings=settings)
    for step in range(STEPS):
        loop(model, optimizer, rank, step, optimizer.no_sync)
    assert optimizer.steps == STEPS
    return model


def with_ddp(script, rank):
    kind, inner, loop, for_ddp = script
    model = DistributedDataParallel(made(kind), find_unused_parameters=kind is Experts)
    optimizer = inner(model.parameters(), lr=0.05)
    for step in range(STEPS):
        (for_ddp or loop)(model, optimizer, rank, step, model.no_sync)
    return model.module


def by_formula(script, rank):
    kind, inner, loop, _ = script
    model = made(kind)
    params = [*model.parameters()]
    optimizer = inner(params, lr=0.05 * FACTOR)
    anchor, momentum = nn.utils.parameters_to_vector(params).detach(), 0
    for step in range(STEPS):
        loop(model, optimizer, rank, step, nullcontext)
        if (step + 1) % PERIOD == 0:
            total = nn.utils.parameters_to_vector(params).detach()
            dist.all_reduce(total)
            delta = anchor - total / 2
            momentum = MOMENTUM * momentum + delta
            anchor = anchor - delta - MOMENTUM * momentum
            nn.utils.vector_to_parameters(anchor.clone(), params)
    return model


@pytest.mark.long
@pytest.mark.parametrize("name", SCRIPTS)
def test_a_script_trains_as_under_ddp_and_with_local_steps_as_by_the_formulas(name):
    def body(rank):
        script, close = SCRIPTS[name], partial(torch.testing.assert_close, rtol=0, atol=2e-6)
        found, wanted = with_autosgd(script, rank, {}), with_ddp(script, rank)
        close([*found.parameters()], [*wanted.parameters()])
        if rank == 0:
            close(found.state_dict(), wanted.state_dict())
        found, wanted = with_autosgd(script, rank, LOCAL), by_formula(script, rank)
        close([*found.parameters()], [*wanted.parameters()])

    run_ranks(2, body)
