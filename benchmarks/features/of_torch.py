"""Methods and checkpoints in PyTorch, on two hosts. Steps include forward and backward passes.

Methods by hand use mpi4py, which is faster here than gloo.
"""

from __future__ import annotations

import itertools
import os
from collections.abc import Callable
from functools import partial
from typing import Any

import torch
from torch import nn

import localsgd.torch
from benchmarks.features import by_hand
from benchmarks.features.by_hand import WORLD, MakeRound, mean, on_packed
from benchmarks.features.rows import (
    ALL,
    MODELS,
    NEVER,
    PERIOD,
    Side,
    Sides,
    add_row,
    cleanup,
    repeated,
    shared_folder,
)
from localsgd import every

LR = 0.01
# Rank 0 has extra checks in the first 100 steps.
_FIRST_STEPS = 13 * PERIOD

torch.set_flush_denormal(True)


def model_of(size: str) -> nn.Module:
    torch.manual_seed(0)
    layers, width = MODELS[size]
    return nn.Sequential(*(nn.Linear(width, width) for _ in range(layers)))


def period_of(size: str, model: nn.Module, optimizer: Any, prepare: Side = lambda: None) -> Side:
    """``prepare`` runs between the backward pass and the step."""
    batch = torch.randn(32, MODELS[size][1], generator=torch.Generator().manual_seed(WORLD.rank))

    def step() -> None:
        optimizer.zero_grad()
        (model(batch) - 1).square().mean().backward()
        prepare()
        optimizer.step()

    return repeated(step)


def steps(size: str, method: Callable[..., Any], make_round: MakeRound | None) -> Sides:
    """A period; without a round, synchronous steps."""
    model = model_of(size)
    optimizer = method(torch.optim.SGD(model.parameters(), LR), model=model)
    cleanup.callback(optimizer.flush)
    repeated(optimizer.step, _FIRST_STEPS)()
    baselines = {"by hand": steps_by_hand(size, make_round)}
    return Sides(period_of(size, model, optimizer), baselines, PERIOD)


def watched_steps(size: str) -> Sides:
    """A period of DiLoCo, with and without the watch on writes."""

    def period(*, is_watched: bool) -> Side:
        model = model_of(size)
        inner = torch.optim.SGD(model.parameters(), LR)
        optimizer = localsgd.torch.DiLoCo(inner, PERIOD, model=model)
        if not is_watched:
            optimizer._stages.detach("writes")
        repeated(optimizer.step, _FIRST_STEPS)()
        return period_of(size, model, optimizer)

    return Sides(period(is_watched=True), {"without it": period(is_watched=False)}, PERIOD)


def steps_by_hand(size: str, make_round: MakeRound | None) -> Side:
    model = model_of(size)
    optimizer = torch.optim.SGD(model.parameters(), LR)
    if make_round is None:
        return period_of(size, model, optimizer, partial(average_gradients, [*model.parameters()]))
    period = period_of(size, model, optimizer)
    take_round = on_packed((param.detach().numpy() for param in model.parameters()), make_round)
    return lambda: (period(), take_round())


def average_gradients(params: list[nn.Parameter]) -> None:
    utils: Any = torch._utils
    gradients = [param.grad for param in params if param.grad is not None]
    flat = utils._flatten_dense_tensors(gradients)
    mean(flat.numpy())
    torch._foreach_copy_(gradients, utils._unflatten_dense_tensors(flat, gradients))


def trained(size: str, *, is_wrapped: bool) -> dict[str, Any]:
    model = model_of(size)
    optimizer: Any = torch.optim.AdamW(model.parameters(), lr=1e-5)
    if is_wrapped:
        optimizer = localsgd.torch.LocalSGD(optimizer, PERIOD, model=model)
    period_of(size, model, optimizer)()
    return {"model": model, "optimizer": optimizer}


def checkpoint(size: str, is_loading: bool) -> Sides:
    ours = trained(size, is_wrapped=True)
    theirs = trained(size, is_wrapped=False)
    folder = shared_folder()
    path = f"{folder}/{WORLD.rank}"
    saves = localsgd.torch.Checkpoints(f"{folder}/run", ours, when=every(NEVER))
    cleanup.enter_context(saves)
    numbers = itertools.count(1)

    def save() -> None:
        saves.save(next(numbers))
        saves.wait()

    def write() -> None:
        torch.save({name: part.state_dict() for name, part in theirs.items()}, path)
        with open(path) as file:
            os.fsync(file)

    def read() -> None:
        for name, state in torch.load(path).items():
            theirs[name].load_state_dict(state)

    if not is_loading:
        return Sides(save, {"torch.save, fsync": write})
    save()
    write()
    return Sides(saves.load, {"torch.load": read})


for name, make in {
    "LocalSGD": by_hand.plain,
    "DiLoCo": by_hand.outer_step,
    "StreamingDiLoCo": by_hand.outer_step,
    "EASGD": by_hand.elastic,
}.items():
    add_row(name, steps, partial(getattr(localsgd.torch, name), period=PERIOD), make, sizes=ALL)
warm_up = partial(localsgd.torch.LocalSGD, period=PERIOD, warmup_steps=NEVER)
add_row("synchronous step", steps, warm_up, None, sizes=ALL)
synchronous = partial(localsgd.torch.AutoSGD, settings={0: {}})
add_row("synchronous AutoSGD", steps, synchronous, None, sizes=ALL)
local = partial(localsgd.torch.AutoSGD, settings={0: {"period": PERIOD, "bits": 8}})
add_row("local AutoSGD", steps, local, by_hand.int8, sizes=ALL)
add_row("watch on writes", watched_steps, sizes=ALL)
add_row("saving a checkpoint", checkpoint, False)
add_row("loading a checkpoint", checkpoint, True)
