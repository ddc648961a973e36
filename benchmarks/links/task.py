"""The fine-tuning that every side of the benchmark runs."""

from __future__ import annotations

import math
from collections.abc import Iterator, Mapping
from contextlib import nullcontext
from copy import deepcopy
from functools import cache

import torch
from torch import Tensor, nn
from torch.nn.parallel import DistributedDataParallel
from torch.optim import Optimizer

from benchmarks.jobs import ROOT
from benchmarks.loss import data, models

FOLDER = ROOT / "out/links"
# Those of DDP, whose last loss is the target.
STEPS = 384
# Rows of 32 tokens, in a step of all hosts together.
BATCH = 16
WARMUP_STEPS = 16
# DDP's best among rates a factor of 2 apart.
_RATE = 2e-4
_HELD_OUT = 256


def prepare() -> None:
    """Saves model and samples, since the hosts reach only each other, and start many times."""
    FOLDER.mkdir(parents=True, exist_ok=True)
    torch.save((models.pythia("14m", "code"), data.text("code")[0]), FOLDER / "task.pt")


@cache
def _prepared() -> tuple[nn.Module, data.Samples]:
    model, samples = torch.load(FOLDER / "task.pt", weights_only=False)
    return model, samples


def new_model() -> nn.Module:
    return deepcopy(_prepared()[0])


def new_optimizer(model: nn.Module) -> Optimizer:
    return torch.optim.AdamW(model.parameters(), _RATE, fused=True)


def rate_factor(step: int) -> float:
    """Falls with the square root of the step, so a side can continue until it has the loss."""
    progress = (step + 1) / WARMUP_STEPS
    return min(progress, 1 / math.sqrt(progress))


def batches(rank: int, ranks: int, rows: int) -> Iterator[data.Samples]:
    """This rank's part of each batch of ``rows``; all sides see the samples in the same order."""
    _, samples = _prepared()
    generator = torch.Generator().manual_seed(0)
    count = len(samples.inputs) - _HELD_OUT
    while True:
        order = _HELD_OUT + torch.randperm(count, generator=generator)
        for batch in order[: count - count % BATCH].view(-1, rows):
            yield samples.take(batch.chunk(ranks)[rank])


def take_step(module: nn.Module, optimizer: Optimizer, batch: data.Samples, passes: int) -> None:
    """Accumulates the gradients of several passes, of which DDP averages only the last."""
    optimizer.zero_grad()
    parts = zip(batch.inputs.chunk(passes), batch.targets.chunk(passes), strict=True)
    for number, part in enumerate(parts, 1):
        is_early = number < passes and isinstance(module, DistributedDataParallel)
        with module.no_sync() if is_early else nullcontext():  # type: ignore[operator]
            # With a fixed divisor, the mean over hosts and passes is that of the whole batch.
            torch.autograd.backward(_total_loss(module, *part) / batch.targets.numel())
    nn.utils.clip_grad_norm_(module.parameters(), 1.0)
    optimizer.step()


@torch.no_grad()
def held_out_loss(weights: Mapping[str, Tensor]) -> float:
    model = new_model()
    model.load_state_dict(weights)
    samples = _prepared()[1].take(slice(_HELD_OUT))
    parts = zip(
        torch.split(samples.inputs, BATCH), torch.split(samples.targets, BATCH), strict=True
    )
    total = sum(float(_total_loss(model, *part)) for part in parts)
    return total / int((samples.targets != data.UNKNOWN).sum())


def _total_loss(module: nn.Module, inputs: Tensor, targets: Tensor) -> Tensor:
    logits = module(inputs).flatten(0, 1)
    return nn.functional.cross_entropy(
        logits, targets.flatten(), ignore_index=data.UNKNOWN, reduction="sum"
    )
