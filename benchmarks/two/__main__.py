"""Runs what is not in out/two yet, and rewrites the tables. Needs root."""

from __future__ import annotations

import re
import sys
import sysconfig
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import numpy as np
import torch
from transformers import AutoTokenizer

from benchmarks.jobs import ROOT
from benchmarks.readme import publish
from benchmarks.report import Goal, Report, shown
from benchmarks.two.train import CONTEXT, PRETRAINED, STEPS, model_of
from benchmarks.two_hosts import WRAP, Link, launch

_COMMAND, _FOLDER = "make bench-two", ROOT / "out/two"
_TOKENS = _FOLDER / "tokens.pt"
_FAST, _SLOW = Link(10_000), Link(100, 30)
# The loss to reach, relative to that of one machine, or of equal ones.
_TARGET = 1.01


def prepare() -> None:
    """Fetches the model, since the hosts reach only each other, and tokenizes Python's source."""
    if _TOKENS.exists():
        return
    model_of("whole")
    paths = sorted(Path(sysconfig.get_path("stdlib")).glob("[a-f]*.py"))
    text = " ".join("".join(path.read_text("utf-8") for path in paths).split())
    tokens = AutoTokenizer.from_pretrained(PRETRAINED)(text, verbose=False)["input_ids"]
    rows = torch.tensor(tokens[: len(tokens) // CONTEXT * CONTEXT]).view(-1, CONTEXT)
    _FOLDER.mkdir(parents=True, exist_ok=True)
    torch.save(rows[torch.randperm(len(rows), generator=torch.Generator().manual_seed(0))], _TOKENS)


def _run(program: str, link: Link | None, prefix: Sequence[str] = ()) -> tuple[Any, str]:
    """Its result and its messages."""
    path = _FOLDER / f"{program}-{link.rate_mbit if link else 'alone'}.json"
    command = [sys.executable, "-m", f"benchmarks.two.{program}", str(_TOKENS), str(path)]
    return launch([*prefix, *command], link, path)


def trainings() -> Report:
    question = (
        f"An unchanged DDP script fine-tunes `{PRETRAINED}` (82 M parameters) for {STEPS} steps of "
        "512 tokens: on one machine, and under `localsgd wrap` on two."
    )
    report = Report("two", question, command=_COMMAND)
    report.columns = [
        "link",
        "seconds",
        "forward pass",
        "held-out loss",
        "it ended with",
        "waiting",
    ]
    for link in (None, _FAST, _SLOW):
        run, said = _run("train", link, WRAP if link else ())
        ended = re.findall(r"in the end with (.*?)\. .* waited for (\d+%)", said) or [("", "")]
        times = f"{run['seconds']:.0f}", shown(run["forward_s"])
        report.rows.append([str(link or "one machine"), *times, f"{run['loss']:.3f}", *ended[0]])
    report.notes.append(
        "These are single runs, and the speed of a core drifts by a quarter; the forward pass "
        "shows it. The rate was not tuned, so a lower loss is no gain. Waiting includes the start."
    )
    return report


def unlike() -> Report:
    question = (
        "How much does a slower second machine add with `by_speed=True`? A GPT of 3.7 M "
        f"parameters trains at {_SLOW}, with 3,072 tokens per step, and busy processes take the "
        "second machine's core. These are samples per second."
    )
    report, runs = Report("two_unlike", question, command=_COMMAND), _run("unlike", _SLOW)[0]
    report.columns = ["slower by", "first", "second", "both", "whole run", "batches", "loss"]
    batch, equal_loss = 2 * runs["1"]["samples"][0], runs["1"]["loss"]
    for slowdown, run in runs.items():
        first, second = (batch / it for it in run["alone_s"])
        seconds, own = run["seconds"], run["samples"][-1]
        both, whole = (batch / np.mean(it) for it in (seconds[len(seconds) // 3 :], seconds))
        rates = [f"{it:.1f} ({it / (first + second):.0%})" for it in (both, whole)]
        cells = [f"{first:.1f}", f"{second:.1f}", *rates, f"{own} and {batch - own}"]
        report.rows.append([slowdown, *cells, f"{run['loss']:.3f}"])
        report.goals += [
            Goal("sum", slowdown, both / (first + second), 0.9, True, "of both machines"),
            Goal("faster", slowdown, both / first, 1, True, "times the first machine"),
            Goal("unlike-loss", slowdown, run["loss"] / equal_loss, _TARGET, False, "times"),
        ]
    report.notes.append(
        f"Runs have {len(seconds)} steps and begin with equal batches; *both* leaves out the "
        "first third. Parentheses are relative to the sum of the machines, each with a whole batch."
    )
    return report


if __name__ == "__main__":
    prepare()
    publish([trainings(), unlike()])
