"""Two trainings nearer to real size, in PyTorch, against synchronous training.

    GPT            1.2 M parameters from scratch on Python's source, 8 workers
    fine-tuning    the 11 M parameters of a pretrained encoder's layers learn from which module of
                   Python a piece of code is, 2 workers

Run it as ``PYTHONPATH=examples python -m benchmarks.tasks.larger [NAME]``.
"""

from __future__ import annotations

import json
import sys
from collections.abc import Callable
from copy import deepcopy
from dataclasses import dataclass
from functools import cache
from itertools import product
from typing import Any

import torch
from chars import ALPHABET, HELD_OUT, LEARNT, LIBRARY, read_modules
from gpt_model import GPT, Shape
from torch import Tensor, nn
from torch.nn.functional import cross_entropy

from benchmarks.jobs import ROOT
from benchmarks.race.tasks import loss_of, rate
from benchmarks.tasks.rules import at_equal_bytes
from localsgd.comm import Communicator
from localsgd.simulate import simulate
from localsgd.torch import AutoSGD
from localsgd.tuning import with_momentum

ENCODER = "sentence-transformers/all-MiniLM-L6-v2"
_MODULES = LEARNT.split()[:16]
_RESULTS = ROOT / "out/larger.jsonl"
SEEDS, PERIODS = (0, 1), (8, 32)


@dataclass(frozen=True)
class Training:
    """``data`` returns rows of tokens to learn from and held-out ones; ``batch`` is per worker."""

    model: Callable[[], nn.Module]
    data: Callable[[], tuple[Tensor, Tensor]]
    loss: Callable[[nn.Module, Tensor], Tensor]
    workers: int
    batch: int
    steps: int
    adamw: dict[str, Any]


@cache
def _characters() -> tuple[Tensor, Tensor]:
    learn, held_out = (torch.from_numpy(read_modules(it)).long() for it in (LEARNT, HELD_OUT))
    return learn.unfold(0, 33, 1), held_out.unfold(0, 33, 128)[:512]


def _encoder() -> nn.Module:
    from transformers import AutoModelForSequenceClassification

    # In evaluation mode, which leaves out dropout.
    model: Any = AutoModelForSequenceClassification.from_pretrained(
        ENCODER, num_labels=len(_MODULES)
    )
    model.bert.embeddings.requires_grad_(False)
    return model  # type: ignore[no-any-return]


@cache
def _snippets() -> tuple[Tensor, Tensor]:
    """Rows of 16 tokens and the number of their module."""
    from transformers import AutoTokenizer

    tokenizer, found = AutoTokenizer.from_pretrained(ENCODER), []
    for label, name in enumerate(_MODULES):
        tokens = tokenizer((LIBRARY / f"{name}.py").read_text("utf-8"), verbose=False)["input_ids"]
        rows = torch.tensor(tokens[:6400]).unfold(0, 15, 15)
        found.append(nn.functional.pad(rows, (1, 0), value=tokenizer.cls_token_id))
        found[-1] = nn.functional.pad(found[-1], (0, 1), value=label)
    rows = torch.cat(found)
    rows = rows[torch.randperm(len(rows), generator=torch.Generator().manual_seed(0))]
    return rows[768:], rows[:768]


def _of_labels(model: nn.Module, rows: Tensor) -> Tensor:
    return cross_entropy(model(rows[:, :-1]).logits, rows[:, -1])


TRAININGS = {
    "GPT": Training(
        lambda: GPT(Shape(len(ALPHABET), 32, width=160, layers=4)),
        _characters,
        loss_of,
        workers=8,
        batch=2,
        steps=256,
        adamw={"lr": 2e-3, "betas": (0.9, 0.95), "weight_decay": 0.1},
    ),
    "fine-tuning": Training(
        _encoder, _snippets, _of_labels, workers=2, batch=4, steps=256, adamw={"lr": 1e-4}
    ),
}


def last_loss(training: Training, period: int | None, seed: int) -> float:
    """With the bytes of 2 bits per period; for None, one process gets the whole batch."""
    torch.manual_seed(seed)
    start, (learn, held_out) = training.model(), training.data()
    order = torch.randint(len(learn), (training.steps, training.workers, training.batch))

    def train(comm: Communicator | None) -> float:
        model = deepcopy(start)
        trained = [it for it in model.parameters() if it.requires_grad]
        optimizer: Any = torch.optim.AdamW(trained, fused=True, **training.adamw)
        if comm is not None and period is not None:
            setting = with_momentum(at_equal_bytes(comm.size, period), "adam", workers=comm.size)
            optimizer = AutoSGD(optimizer, model=model, comm=comm, settings={0: setting.options()})
        schedule = torch.optim.lr_scheduler.LambdaLR(optimizer, lambda it: rate(it, training.steps))
        for rows in order.flatten(1) if comm is None else order[:, comm.rank]:
            optimizer.zero_grad()
            torch.autograd.backward(training.loss(model, learn[rows]))
            nn.utils.clip_grad_norm_(trained, 1.0)
            optimizer.step()
            schedule.step()
        if comm is not None:
            optimizer.flush()
        with torch.no_grad():
            return 0.0 if comm and comm.rank else float(training.loss(model, held_out))

    if period is None:
        return train(None)
    found = simulate(train, workers=training.workers, network="wan=1Gbit/s,1ms", step_time_s=1)
    return float(found.results[0])


def main() -> None:
    """Continues from the results of an earlier call."""
    torch.set_num_threads(1)
    _RESULTS.parent.mkdir(exist_ok=True)
    _RESULTS.touch()
    known = dict(map(json.loads, _RESULTS.read_text().splitlines()))
    for seed, name in product(SEEDS, sys.argv[1:] or TRAININGS):
        for period in (None, *PERIODS):
            key = f"{name}, seed {seed}, {f'period {period}' if period else 'synchronous'}"
            if key not in known:
                known[key] = last_loss(TRAININGS[name], period, seed)
                with _RESULTS.open("a") as file:
                    print(json.dumps([key, known[key]]), file=file)
            above = known[key] / known[f"{name}, seed {seed}, synchronous"] - 1
            print(f"{key}: loss {known[key]:.4f}, {above:+.1%}", flush=True)


if __name__ == "__main__":
    main()
