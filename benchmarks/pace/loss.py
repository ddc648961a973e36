"""What do the settings of ``make bench-pace`` cost in loss, at the rate that is best for DDP?

Three layers of a pretrained encoder learn from which module of Python a piece of code is. Results
are kept in out/pace, so a second call continues.
"""

from __future__ import annotations

import json
from copy import deepcopy
from functools import cache
from statistics import mean
from typing import Any

import torch
from chars import LEARNT, LIBRARY
from torch import Tensor, nn
from torch.func import functional_call
from transformers import AutoModelForSequenceClassification, AutoTokenizer

from benchmarks.pace.runs import FOLDER, ROWS, briefly
from benchmarks.race.tasks import rate
from benchmarks.readme import publish
from benchmarks.report import Report
from localsgd.comm import Communicator
from localsgd.simulate import simulate
from localsgd.torch import AutoSGD
from localsgd.tuning import Setting

ENCODER = "sentence-transformers/all-MiniLM-L6-v2"
_MODULES = LEARNT.split()[:16]
_RESULTS = FOLDER / "losses.jsonl"
_STEPS, _WORKERS, _BATCH, _HELD_OUT = 320, 2, 4, 768
_SEEDS, _TUNING_SEED, _FIRST_RATE = (0, 1, 2), 3, 4e-4


@cache
def _snippets() -> Tensor:
    """Rows of 16 tokens and the number of their module."""
    tokenizer, found = AutoTokenizer.from_pretrained(ENCODER), []
    for label, name in enumerate(_MODULES):
        tokens = tokenizer((LIBRARY / f"{name}.py").read_text("utf-8"), verbose=False)["input_ids"]
        rows = torch.tensor(tokens[:6400]).unfold(0, 15, 15)
        rows = nn.functional.pad(rows, (1, 0), value=tokenizer.cls_token_id)
        found.append(nn.functional.pad(rows, (0, 1), value=label))
    rows = torch.cat(found)
    return rows[torch.randperm(len(rows), generator=torch.Generator().manual_seed(0))]


def _loss(model: nn.Module, rows: Tensor) -> Tensor:
    """Computed in float32, since few processors multiply bfloat16 quickly."""
    wide = {name: param.float() for name, param in model.named_parameters()}
    logits = functional_call(model, wide, (rows[:, :-1],)).logits
    return nn.functional.cross_entropy(logits, rows[:, -1])


def _train(dtype: str, lr: float, seed: int, setting: Setting | None) -> float:
    """Rank 0's held-out loss, without a flush. For None, one process gets the whole batch."""
    torch.manual_seed(seed)
    # In evaluation mode, which leaves out dropout.
    start: Any = AutoModelForSequenceClassification.from_pretrained(
        ENCODER, num_labels=len(_MODULES), num_hidden_layers=3
    )
    start.to(getattr(torch, dtype)).bert.embeddings.requires_grad_(False).float()
    held_out, learn = _snippets()[:_HELD_OUT], _snippets()[_HELD_OUT:]
    order = torch.randint(len(learn), (_STEPS, _WORKERS, _BATCH))

    def train(comm: Communicator | None) -> float:
        model = deepcopy(start)
        trained = [it for it in model.parameters() if it.requires_grad]
        optimizer: Any = torch.optim.AdamW(trained, lr, fused=True)
        if setting is not None:
            optimizer = AutoSGD(optimizer, model=model, comm=comm, settings={0: setting.options()})
        schedule = torch.optim.lr_scheduler.LambdaLR(optimizer, lambda it: rate(it, _STEPS))
        for rows in order.flatten(1) if comm is None else order[:, comm.rank]:
            optimizer.zero_grad()
            torch.autograd.backward(_loss(model, learn[rows]))
            nn.utils.clip_grad_norm_(trained, 1.0)
            optimizer.step()
            schedule.step()
        with torch.no_grad():
            return 0.0 if comm and comm.rank else float(_loss(model, held_out))

    if setting is None:
        return train(None)
    found = simulate(train, workers=_WORKERS, network="wan=1Gbit/s,1ms", step_time_s=1)
    return float(found.results[0])


def last_loss(dtype: str, lr: float, seed: int, setting: Setting | None = None) -> float:
    _RESULTS.parent.mkdir(parents=True, exist_ok=True)
    _RESULTS.touch()
    key = f"{dtype}, rate {lr:g}, seed {seed}, {setting or 'DDP'}"
    known = dict(map(json.loads, _RESULTS.read_text().splitlines()))
    if key not in known:
        known[key] = _train(dtype, lr, seed, setting)
        with _RESULTS.open("a") as file:
            print(json.dumps([key, known[key]]), file=file)
    return float(known[key])


def best_rate(dtype: str) -> float:
    """A rate that is better for DDP than half and twice as much."""
    best, around = _FIRST_RATE, 0.0
    while best != around:
        around = best
        best = min(best / 2, best, 2 * best, key=lambda it: last_loss(dtype, it, _TUNING_SEED))
    return best


def losses() -> Report:
    question = (
        f"Three layers of `{ENCODER}` (5.5 M trained parameters) learn from which of 16 modules of "
        f"Python a piece of code is, in {_STEPS} steps on two hosts. What is the held-out loss?"
    )
    report = Report("pace_loss", question, command="make bench-pace-loss")
    report.columns = ["parameters", "rate", "setting", "three seeds", "mean"]
    for dtype in dict.fromkeys(row.dtype for row in ROWS):
        lr, chosen = best_rate(dtype), (it.wrapped().setting for it in ROWS if it.dtype == dtype)
        for setting in dict.fromkeys([None, *chosen]):
            found = [last_loss(dtype, lr, seed, setting) for seed in _SEEDS]
            name, seeds = briefly(setting) if setting else "DDP", (f"{it:.2f}" for it in found)
            report.rows.append([dtype, f"{lr:g}", name, ", ".join(seeds), f"{mean(found):.2f}"])
    report.notes.append(
        "The rate is the best for DDP with a fourth seed, among rates a factor of 2 apart. The "
        "loss is that of rank 0's model, without a flush. Passes are in float32."
    )
    return report


if __name__ == "__main__":
    torch.set_num_threads(1)
    publish([losses()])
