"""Trains small models with DDP, on one machine, in local steps, and in 4 and 2 bits.

Results are kept in out/loss.jsonl, so a second call continues.
"""

from __future__ import annotations

import argparse
from collections.abc import Sequence
from dataclasses import replace
from itertools import product
from pathlib import Path
from statistics import fmean

import torch
import transformers

from benchmarks.jobs import ROOT
from benchmarks.loss.local_steps import chosen, local_steps
from benchmarks.loss.runs import Runs
from benchmarks.loss.suite import ENCODER, GRADIENT_ROWS
from benchmarks.report import Goal, Report
from localsgd.tuning import Setting

_ENCODER_SEEDS = range(8)
# Guessing one of 16 modules has a loss of 2.77.
_COLLAPSED = 2.7


def gradients(runs: Runs, given_seeds: Sequence[int]) -> Report:
    report = Report("gradients", "Compressed gradients: efficiency, and the held-out loss.")
    shares = {(bits, hosts): list[float]() for bits in (4, 2) for hosts in (2, 4)}
    names = {(bits, hosts): f"{bits} bits, {hosts} hosts" for bits, hosts in shares}
    report.columns = ["task", "rate", "DDP", *names.values()]
    for row in GRADIENT_ROWS:
        task = replace(row.task, lr=row.factor * row.task.lr)
        seeds = sorted({*given_seeds, *row.seeds})
        cells = dict.fromkeys(shares, "")
        for bits, hosts in product((4, 2), row.hosts):
            loss = runs.mean(task, seeds, hosts, Setting(bits=bits))
            share = 100 * runs.efficiency(task, seeds, loss)
            cells[bits, hosts] = f"{share:.0f} % ({loss:.3f})"
            shares[bits, hosts].append(share)
        report.rows.append(
            [task.name, f"{task.lr:g}", f"{runs.mean(task, seeds):.3f}", *cells.values()]
        )
    for (bits, hosts), column in shares.items():
        name = names[bits, hosts]
        report.goals.append(Goal("the mean", name, fmean(column), {4: 97, 2: 94}[bits], True, "%"))
        report.goals.append(Goal("the worst task", name, min(column), 88, True, "%"))
    return report


def collapses(runs: Runs) -> Report:
    report = Report("collapses", f"{ENCODER.name}: held-out losses at a rate of {ENCODER.lr:g}.")
    report.columns = ["", "by seed", "mean", f"above {_COLLAPSED}"]
    ways = {"DDP": (1, None), "one machine": (2, None), "2 hosts": (2, chosen(ENCODER, 2, delay=2))}
    for name, (hosts, setting) in ways.items():
        losses = [runs.loss(ENCODER, seed, hosts, setting) for seed in _ENCODER_SEEDS]
        by_seed = ", ".join(f"{loss:.2f}" for loss in losses)
        collapsed = sum(loss > _COLLAPSED for loss in losses)
        report.rows.append([name, by_seed, f"{fmean(losses):.2f}", str(collapsed)])
    return report


def _print(report: Report) -> None:
    print(report.markdown(), *report.goals, "", sep="\n", flush=True)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument(
        "--seeds", nargs="+", type=int, help="default: 0 1 2 for local steps, and 0 for gradients"
    )
    parser.add_argument(
        "--results", type=Path, default=ROOT / "out/loss.jsonl", help="the file to continue"
    )
    only = parser.add_mutually_exclusive_group()
    only.add_argument("--gradients", action="store_true", help="leave out local steps")
    only.add_argument(
        "--stored", action="store_true", help="print the file's local steps without training"
    )
    arguments = parser.parse_args()
    torch.set_num_threads(1)
    transformers.logging.set_verbosity_error()
    transformers.logging.disable_progress_bar()
    runs = Runs(arguments.results, trains=not arguments.stored)
    if not arguments.gradients:
        _print(local_steps(runs, arguments.seeds or [0, 1, 2]))
    if arguments.stored:
        return
    _print(gradients(runs, arguments.seeds or [0]))
    if not arguments.gradients:
        _print(collapses(runs))


if __name__ == "__main__":
    main()
