"""``AutoSGD`` treats the optimizers of bitsandbytes and torchao like their 32-bit versions."""

from __future__ import annotations

from functools import partial

import bitsandbytes.optim as bnb
import pytest
import torch
import torchao.optim as torchao
from torch import nn
from torch.optim.lr_scheduler import LinearLR

from localsgd import run_threads, solo
from localsgd.torch import AutoSGD
from localsgd.tuning.inner_optimizer import kind_of
from support.chosen import chosen

pytestmark = [
    pytest.mark.ci,
    pytest.mark.filterwarnings("ignore:Paged optimizers are not supported on CPU"),
]
ADAMS = pytest.mark.parametrize(
    "inner",
    [bnb.Adam8bit, bnb.PagedAdamW8bit, torchao.AdamW8bit, torchao.AdamW4bit],
    ids=["bitsandbytes", "paged", "torchao 8", "torchao 4"],
)


@pytest.fixture(autouse=True)
def _without_compiler():
    with torch.compiler.set_stance("force_eager"):
        yield


def matrix():
    """The smallest whose state both libraries quantize."""
    return nn.ParameterList([torch.ones(64, 64)])


def moves(inner, settings, gradient=1.0, steps=12):
    """How far each step moves the parameters, with a constant gradient and a falling rate."""
    model, lengths = matrix(), []
    optimizer = AutoSGD(inner(model.parameters()), model=model, comm=solo(), settings=settings)
    scheduler = LinearLR(optimizer, 1.0, 0.1, steps)
    for _ in range(steps):
        before, model[0].grad = model[0].detach().clone(), torch.full((64, 64), gradient)
        optimizer.step()
        scheduler.step()
        lengths.append((before - model[0]).mean().item())
    return lengths


def test_the_rule_knows_their_kinds():
    def kinds(*makers):
        return {kind_of([make(matrix().parameters())]) for make in makers}

    assert kinds(bnb.AdamW8bit, bnb.PagedAdam8bit, torchao.Adam4bit, torchao.AdamWFp8) == {"adam"}
    assert kinds(partial(bnb.RMSprop8bit, alpha=0.5)) == {"adam"}
    assert kinds(partial(bnb.SGD8bit, lr=0.1, momentum=0.9)) == {"sgd"}
    assert kinds(bnb.Lion8bit, bnb.AdEMAMix8bit) == {"other"}


@ADAMS
def test_their_adams_take_the_steps_of_adamw_through_switches(inner):
    """Equal values are quantized without error; torchao's 4 bits are exact at the largest, too."""
    options = {"lr": 0.01, "betas": (0.9, 0.95), "weight_decay": 0.5}
    settings = {3: {**chosen(16), "period": 99}, 9: {}}
    wanted = moves(partial(torch.optim.AdamW, **options), settings)
    assert moves(partial(inner, **options), settings) == pytest.approx(wanted, rel=1e-3)


@pytest.mark.parametrize(
    ("name", "kind", "options"),
    [("RMSprop", "adam", {"alpha": 0.9}), ("SGD", "sgd", {"momentum": 0.9})],
)
def test_betas_that_are_not_adams_change_as_the_keys_of_torch_do(name, kind, options):
    settings = {0: {**chosen(4, kind), "period": 99}}
    found, wanted = (
        moves(partial(getattr(package, name), lr=0.01, **options), settings)
        for package in (bnb, torch.optim)
    )
    assert found == pytest.approx(wanted, rel=1e-3)


@ADAMS
def test_workers_share_quantized_second_moments(inner):
    """Each has gradients in its own row. Later ones in the other's row then move it only little."""

    def work(comm, moment_period):
        model, settings = matrix(), {0: {"period": 1, "moment_period": moment_period}}
        made = inner(model.parameters(), lr=0.01, weight_decay=0)
        optimizer = AutoSGD(made, model=model, comm=comm, settings=settings)
        for row, gradient in ((comm.rank, 1.0), (1 - comm.rank, 0.01)):
            before, model[0].grad = model[0].detach().clone(), torch.zeros(64, 64)
            model[0].grad[row] = gradient
            optimizer.step()
        return (before - model[0])[0].mean().item()

    shared, alone = (run_threads(2, work, it, hosts="1+1")[0] for it in (1, None))
    # The worker that had the gradient moves the row by 0.67 rates, the other by 0.74 or nearly 0.
    assert shared == pytest.approx(0.01 * 0.67 / 2, rel=0.1) and alone > shared
