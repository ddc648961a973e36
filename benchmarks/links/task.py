"""The trainings that every method of the benchmark runs."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator
from functools import cache, partial
from typing import NamedTuple

import torch
from gpt_model import GPT, Shape
from torch import Tensor, nn
from torch.optim import Optimizer

from benchmarks.jobs import ROOT
from benchmarks.links.clock import PassClock

FOLDER = ROOT / "out/links"
_PYTHIA = FOLDER / "pythia.pt"
_GPT = Shape(letters=128, context=32, width=128, layers=4)
_EVALUATED_ROWS = 16
RATIOS = (4, 16, 64)


def linear_decay(step: int, steps: int) -> float:
    """Rises for a tenth of the steps, and then falls toward 0."""
    warmup = math.ceil(steps / 10)
    return min((step + 1) / warmup, (steps - step) / max(1, steps - warmup))


def inverse_root(step: int, steps: int) -> float:
    """Rises for 16 steps, and then falls with the square root of the step."""
    progress = (step + 1) / 16
    return min(progress, 1 / math.sqrt(progress))


class Task(NamedTuple):
    """A model and its training on two hosts.

    Attributes:
        batch, held_out: rows of 32 tokens, in a step of both hosts together and in the evaluation.
        single_batches: those from which one machine gets the best.
        first_lr: where the search for the best learning rate begins.
        ratios: its links, by the number of bare steps in which they carry the parameters.
    """

    name: str
    model: str
    steps: int
    batch: int
    held_out: int
    single_batches: tuple[int, ...]
    first_lr: float
    schedule: Callable[[int, int], float] = linear_decay
    ratios: tuple[int, ...] = RATIOS


SCRATCH = Task(
    "from scratch",
    "gpt",
    steps=512,
    batch=32,
    held_out=1024,
    single_batches=(8, 16, 32),
    first_lr=3e-3,
)
FINE_TUNING = Task(
    "fine-tuning",
    "pythia",
    steps=128,
    batch=24,
    held_out=256,
    single_batches=(12, 24, 48),
    first_lr=2e-4,
)
SMALL_BATCH = Task(
    "small batch",
    "pythia",
    steps=192,
    batch=8,
    held_out=128,
    single_batches=(4, 8, 16, 32),
    first_lr=1e-4,
    schedule=inverse_root,
    ratios=(16,),
)
TASKS = {task.name: task for task in (SCRATCH, FINE_TUNING, SMALL_BATCH)}


def prepare() -> None:
    """Saves the samples and the pretrained model, since the hosts reach only each other."""
    if _PYTHIA.exists():
        return
    # They import transformers, which takes seconds.
    from benchmarks.loss import data, models

    FOLDER.mkdir(parents=True, exist_ok=True)
    torch.save(tuple(data.characters()), FOLDER / "gpt-samples.pt")
    torch.save(tuple(data.whole_text("code")), FOLDER / "pythia-samples.pt")
    torch.save(models.whole_pythia(), _PYTHIA)


def new_model(task: Task, seed: int) -> nn.Module:
    torch.manual_seed(seed)
    if task.model == "gpt":
        model: nn.Module = GPT(_GPT)
    else:
        model = torch.load(_PYTHIA, weights_only=False)
    return model


@cache
def shapes(task: Task) -> list[torch.Size]:
    """Those of the model's parameters."""
    prepare()
    return [param.shape for param in new_model(task, 0).parameters()]


@cache
def _samples(task: Task) -> Tensor:
    """Shape ``(rows, 2, tokens)``: inputs and targets. The held-out rows come first."""
    return torch.stack(torch.load(FOLDER / f"{task.model}-samples.pt"), dim=1)


def batches(task: Task, seed: int, rows: int) -> Iterator[Tensor]:
    """A seed gives all methods the samples in the same order."""
    samples = _samples(task)[task.held_out :]
    generator = torch.Generator().manual_seed(seed)
    while True:
        order = torch.randperm(len(samples), generator=generator)
        for numbers in order.unfold(0, rows, rows):
            yield samples[numbers]


def take_pass(module: nn.Module, batch: Tensor, clock: PassClock) -> None:
    inputs, targets = batch.unbind(1)
    clock.run_pass(module, inputs, partial(_loss, targets=targets))


def take_step(module: nn.Module, optimizer: Optimizer, batch: Tensor, clock: PassClock) -> None:
    optimizer.zero_grad()
    take_pass(module, batch, clock)
    nn.utils.clip_grad_norm_(module.parameters(), 1.0)
    optimizer.step()


@torch.no_grad()
def held_out_loss(task: Task, model: nn.Module) -> float:
    parts = torch.split(_samples(task)[: task.held_out], _EVALUATED_ROWS)
    losses = [_loss(model(part[:, 0]), part[:, 1]) for part in parts]
    return float(torch.stack(losses).mean().nan_to_num(math.inf))


def _loss(scores: Tensor, targets: Tensor) -> Tensor:
    return nn.functional.cross_entropy(scores.flatten(0, 1), targets.flatten())
