"""Runs what is not in out/two yet, and rewrites the page's table and picture. Needs root."""

from __future__ import annotations

import argparse
import os
import re
import shutil
import subprocess
import sys
import sysconfig
from collections.abc import Mapping, Sequence
from pathlib import Path
from statistics import fmean, median
from typing import NamedTuple

import numpy as np
import torch
from matplotlib.figure import Figure
from plain_trainer import HELD_OUT, samples_of
from transformers import AutoModelForCausalLM, AutoTokenizer

from benchmarks.jobs import ROOT
from benchmarks.readme import RESULTS, processor, with_part
from benchmarks.two_hosts import Link, run_on_hosts, source_digest
from testbed.network import address

_FOLDER = ROOT / "out/two"
_TEXT = _FOLDER / "text.txt"
_MODEL, _LENGTH = "distilbert/distilgpt2", 128
_LINK = Link(500)
_OPTIONS = ("--batch", "16", "--steps", "20")
_TURNS = 3
_ALONE, _DDP, _WRAPPED = "one machine", "DDP on two", "wrap on two"
_COLORS = {_ALONE: "#66788a", _DDP: "#2a6fb0", _WRAPPED: "#d1341f"}


class Run(NamedTuple):
    """The times and losses of a training's evaluations, and the loss of its saved model."""

    seconds: list[float]
    losses: list[float]
    saved_loss: float

    def seconds_to(self, loss: float) -> float:
        """When the run first has this loss, on a line between two evaluations."""
        after = next(index for index, seen in enumerate(self.losses) if seen <= loss)
        pair = [after, after - 1]
        return float(np.interp(loss, np.take(self.losses, pair), np.take(self.seconds, pair)))


def times_as_fast(run: Run, other: Run) -> float:
    """Compares their times to the lowest loss that both reach."""
    loss = max(min(run.losses), min(other.losses))
    return other.seconds_to(loss) / run.seconds_to(loss)


def prepare() -> None:
    """Fetches the model, since the hosts reach only each other, and makes the page's text."""
    AutoTokenizer.from_pretrained(_MODEL)
    AutoModelForCausalLM.from_pretrained(_MODEL)
    paths = sorted(Path(sysconfig.get_path("stdlib")).glob("[a-f]*.py"))
    _FOLDER.mkdir(parents=True, exist_ok=True)
    text = "".join(path.read_text("utf-8") for path in paths)
    _TEXT.write_text(re.sub(" +", " ", text), "utf-8")


def commands(way: str) -> list[list[str]]:
    """Those of the page, for each host."""
    script = [str(ROOT / "examples/plain_trainer.py"), str(_TEXT), *_OPTIONS]
    if way == _ALONE:
        return [["python", *script]]
    launcher = ["localsgd", "wrap", "torchrun"] if way == _WRAPPED else ["torchrun"]
    job = ["--nnodes", "2", "--master-addr", address(0)]
    return [[*launcher, *job, "--node-rank", str(host), *script] for host in range(2)]


def run(way: str, programs: Path, turn: int) -> Run:
    """Each host has its own folder, and finds the commands in ``programs``."""
    # Only neighbors in time can be compared, so a new source repeats all ways.
    folder = _FOLDER / source_digest() / f"{way} {turn}".replace(" ", "-")
    log = folder / "log.txt"
    if not log.exists():
        print(folder.name, flush=True)
        shutil.rmtree(folder, ignore_errors=True)
        in_folders = []
        for host, command in enumerate(commands(way)):
            (folder / str(host)).mkdir(parents=True)
            in_folders.append(["env", "--chdir", str(folder / str(host)), *command])
        variables = [{"PATH": f"{programs}:{os.environ['PATH']}"}] * len(in_folders)
        ended = run_on_hosts(in_folders, None if way == _ALONE else _LINK, variables)
        log.write_text(ended.stderr + ended.stdout)
        # Each has a gigabyte.
        for checkpoint in [*folder.glob("*/finetuned/checkpoint-*")]:
            shutil.rmtree(checkpoint)
    found = re.findall(r"held-out loss ([\d.]+) after (\d+) s", log.read_text())
    return Run(
        seconds=[float(seconds) for _, seconds in found],
        losses=[float(loss) for loss, _ in found],
        saved_loss=held_out_loss(folder / "0/finetuned"),
    )


@torch.no_grad()
def held_out_loss(saved: Path) -> float:
    model = AutoModelForCausalLM.from_pretrained(saved)
    samples = samples_of(_TEXT, AutoTokenizer.from_pretrained(saved), _LENGTH)[:HELD_OUT]
    rows = torch.stack([sample["input_ids"] for sample in samples])
    # The Trainer divides by all tokens, also the first of a sequence, which is never predicted.
    return fmean(
        model(batch, labels=batch, num_items_in_batch=batch.numel()).loss.item()
        for batch in torch.split(rows, 4)
    )


def versions(programs: Path) -> str:
    """Those in the environment that has trained."""
    names = "localsgd", "torch", "transformers"
    code = f"from importlib.metadata import version; print(*map(version, {names}))"
    found = subprocess.check_output([programs / "python", "-I", "-c", code], text=True).split()
    return ", ".join(f"{name} {version}" for name, version in zip(names, found, strict=True))


def _cell(values: Sequence[float], digits: int) -> str:
    middle, least, most = (f"{pick(values):.{digits}f}" for pick in (median, min, max))
    return middle if least == most else f"{middle} [{least} - {most}]"


def table(runs: Mapping[str, Sequence[Run]], programs: Path) -> str:
    lines = [
        "| | seconds | loss of the saved model | speedup over one machine, at equal loss |",
        "|---|---|---|---|",
    ]
    for way, turns in runs.items():
        seconds = _cell([turn.seconds[-1] for turn in turns], 0)
        loss = _cell([turn.saved_loss for turn in turns], 3)
        gain = _cell([*map(times_as_fast, turns, runs[_ALONE])], 2)
        lines.append(f"| {way} | {seconds} | {loss} | {gain} |")
    method = f"`make bench-two` on {processor()}, with {versions(programs)}."
    return "\n".join(["", *lines, "", method, ""])


def draw(runs: Mapping[str, Sequence[Run]], path: Path) -> None:
    figure = Figure(figsize=(6.4, 3.4), layout="constrained")
    axes = figure.subplots()
    for way, turns in runs.items():
        for turn in turns:
            # The loss before training would flatten the rest.
            (line,) = axes.plot(turn.seconds[1:], turn.losses[1:], ".-", color=_COLORS[way])
        line.set_label(way)
    axes.set(xlabel="seconds", ylabel="held-out loss", xlim=(0, None))
    axes.spines[["top", "right"]].set_visible(False)
    axes.grid(alpha=0.2)
    axes.legend(frameon=False)
    figure.savefig(path, dpi=130)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument(
        "--environment", type=Path, default=sys.prefix, help="the virtual environment that trains"
    )
    programs = parser.parse_args().environment.resolve() / "bin"
    prepare()
    runs: dict[str, list[Run]] = {_DDP: [], _ALONE: [], _WRAPPED: []}
    # The machine's speed drifts, so each run on two is next to the one that it is compared with.
    for turn in range(_TURNS):
        for way, turns in runs.items():
            turns.append(run(way, programs, turn))
    RESULTS.write_text(with_part(RESULTS.read_text(), "two", table(runs, programs)))
    draw(runs, ROOT / "docs/pictures/two-machines.png")
    print(table(runs, programs))


if __name__ == "__main__":
    main()
