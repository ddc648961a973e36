"""The fine-tunings that every side of the benchmark runs."""

from __future__ import annotations

import math
from collections.abc import Iterator, Mapping
from copy import deepcopy
from functools import cache
from typing import NamedTuple

import torch
from torch import Tensor, nn
from torch.optim import Optimizer

from benchmarks.jobs import ROOT
from benchmarks.loss import data, models

FOLDER = ROOT / "out/links"
WARMUP_STEPS = 16
# Of the held-out samples, in one pass.
_EVALUATED_ROWS = 4


class Task(NamedTuple):
    """A model and its training.

    Attributes:
        steps: those of DDP, whose last loss is the target.
        batch, held_out: rows of 32 tokens, in a step of all hosts together and in an evaluation.
        first_rate: where the search for DDP's best rate begins.
    """

    name: str
    steps: int
    batch: int
    held_out: int
    first_rate: float


WHOLE = Task("whole", steps=192, batch=8, held_out=128, first_rate=1e-4)
CUT = Task("cut", steps=384, batch=16, held_out=256, first_rate=2e-4)
TASKS = {task.name: task for task in (WHOLE, CUT)}


def prepare() -> None:
    """Saves models and samples, since the hosts reach only each other, and start many times."""
    FOLDER.mkdir(parents=True, exist_ok=True)
    torch.save((models.whole_pythia(), data.whole_text("code")), FOLDER / f"{WHOLE.name}.pt")
    torch.save((models.pythia("14m", "code"), data.text("code")[0]), FOLDER / f"{CUT.name}.pt")


@cache
def _prepared(task: Task) -> tuple[nn.Module, data.Samples]:
    model, samples = torch.load(FOLDER / f"{task.name}.pt", weights_only=False)
    return model, samples


def new_model(task: Task) -> nn.Module:
    return deepcopy(_prepared(task)[0])


def rate_factor(step: int) -> float:
    """Falls with the square root of the step, so a side can continue until it has the loss."""
    progress = (step + 1) / WARMUP_STEPS
    return min(progress, 1 / math.sqrt(progress))


def batches(task: Task, seed: int, rank: int, ranks: int, rows: int) -> Iterator[data.Samples]:
    """This rank's part of each batch of ``rows``; a seed gives all sides the same order."""
    _, samples = _prepared(task)
    generator = torch.Generator().manual_seed(seed)
    count = len(samples.inputs) - task.held_out
    while True:
        order = task.held_out + torch.randperm(count, generator=generator)
        for batch in order[: count - count % task.batch].view(-1, rows):
            yield samples.take(batch.chunk(ranks)[rank])


def take_step(module: nn.Module, optimizer: Optimizer, batch: data.Samples) -> None:
    optimizer.zero_grad()
    # With a fixed divisor, the mean over the hosts is that of the whole batch.
    torch.autograd.backward(_total_loss(module, *batch) / batch.targets.numel())
    nn.utils.clip_grad_norm_(module.parameters(), 1.0)
    optimizer.step()


@torch.no_grad()
def held_out_loss(task: Task, weights: Mapping[str, Tensor]) -> float:
    model = new_model(task)
    model.load_state_dict(weights)
    samples = _prepared(task)[1].take(slice(task.held_out))
    parts = zip(*(torch.split(tokens, _EVALUATED_ROWS) for tokens in samples), strict=True)
    total = sum(float(_total_loss(model, *part)) for part in parts)
    return total / int((samples.targets != data.UNKNOWN).sum())


def _total_loss(module: nn.Module, inputs: Tensor, targets: Tensor) -> Tensor:
    logits = module(inputs).flatten(0, 1)
    return nn.functional.cross_entropy(
        logits, targets.flatten(), ignore_index=data.UNKNOWN, reduction="sum"
    )
