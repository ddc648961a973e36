"""The models and data of the race, and the inner optimizers that all methods get."""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial

import torch
from chars import ALPHABET, HELD_OUT, LEARNT, read_modules
from gpt_model import GPT, Shape
from torch import Tensor, nn
from torch.nn import functional
from torch.optim import AdamW, Optimizer

from benchmarks.race.runs import Entry

CONTEXT = 32


@dataclass(frozen=True)
class Task:
    """A language model to train.

    Attributes:
        model: makes it; it maps windows of tokens to the scores of the next tokens.
        learn, held_out: windows of tokens, shape ``(n, CONTEXT + 1)``.
        batch: windows per worker and step.
        evaluations: how often the held-out loss is measured.
    """

    model: Callable[[], nn.Module]
    learn: Tensor
    held_out: Tensor
    batch: int
    evaluations: int


def gpt(batch: int = 4) -> Task:
    """The GPT of the examples, from scratch, on the characters of Python's source."""
    learn, held_out = (_windows(torch.from_numpy(read_modules(n))) for n in (LEARNT, HELD_OUT))
    model = partial(GPT, Shape(len(ALPHABET), CONTEXT, width=32))
    return Task(model, learn, held_out[:1024], batch, 20)


TASKS: dict[str, Callable[[], Task]] = {
    "gpt": gpt,
    "large batches": partial(gpt, 128),
}


def _windows(tokens: Tensor) -> Tensor:
    return tokens[: len(tokens) - len(tokens) % (CONTEXT + 1)].long().view(-1, CONTEXT + 1)


def loss_of(model: nn.Module, windows: Tensor) -> Tensor:
    """The mean cross-entropy in nats."""
    return functional.cross_entropy(model(windows[:, :-1]).flatten(0, 1), windows[:, 1:].flatten())


def rate(step: int, steps: int) -> float:
    """A factor that warms up for a twentieth of training, then decays to 0.05 along a cosine."""
    rise = max(1, steps // 20)
    if step < rise:
        return (step + 1) / rise
    return 0.525 + 0.475 * math.cos(math.pi * (step - rise) / (steps - rise))


def inner_optimizers(model: nn.Module, entry: Entry) -> list[Optimizer]:
    """AdamW; with Muon, only for embeddings and gains."""
    groups: dict[str, list[Tensor]] = defaultdict(list)
    for name, param in model.named_parameters():
        is_muon = entry.inner == "Muon" and name.startswith("layers.")
        groups["gains" if param.dim() < 2 else "muon" if is_muon else "matrices"].append(param)
    decays = {"matrices": 0.1, "gains": 0.0}
    rest = [{"params": groups[name], "weight_decay": decay} for name, decay in decays.items()]
    adamw = AdamW(rest, entry.lr, (entry.beta, 0.95), fused=True)
    return [adamw, Muon(groups["muon"], entry.lr, entry.beta)] if groups["muon"] else [adamw]


class Muon(Optimizer):
    """Muon with steps as large as AdamW's (arXiv 2502.16982), for small matrices of one width.

    ``torch.optim.Muon`` multiplies in bfloat16, one matrix at a time. On a CPU that takes twice as
    long as the rest of a step.
    """

    def __init__(self, params: list[Tensor], lr: float, momentum: float) -> None:
        super().__init__(params, {"lr": lr, "momentum": momentum, "weight_decay": 0.1})

    @torch.no_grad()
    def step(self, closure: None = None) -> None:  # type: ignore[override]
        (group,) = self.param_groups
        params, momentum = group["params"], group["momentum"]
        shapes = [sorted(param.shape) for param in params]
        x = torch.zeros(len(params), *max(shapes))
        views = [x[i, :, : shape[1]] for i, shape in enumerate(shapes)]
        views = [v if v.shape == p.shape else v.T for v, p in zip(views, params, strict=True)]
        for param, view in zip(params, views, strict=True):
            if not self.state[param]:
                self.state[param]["momentum_buffer"] = torch.zeros_like(param)
            mean = self.state[param]["momentum_buffer"].lerp_(param.grad, 1 - momentum)
            view.copy_(param.grad.lerp(mean, momentum))
        x /= x.norm(dim=(1, 2), keepdim=True) + 1e-7
        for _ in range(5):
            gram = x @ x.mT
            gram = torch.baddbmm(gram, gram, gram, beta=-4.775, alpha=2.0315)
            x.copy_(torch.baddbmm(x, gram, x, beta=3.4445))
        for param, view in zip(params, views, strict=True):
            param.mul_(1 - group["lr"] * group["weight_decay"])
            param.sub_(view, alpha=group["lr"] * 0.2 * max(param.shape) ** 0.5)
