"""The tables and the picture; asking for a result runs it."""

from __future__ import annotations

from pathlib import Path

import matplotlib
import numpy as np
from matplotlib.figure import Figure

from benchmarks.race.picture import COLORS
from benchmarks.report import Goal, Report, shown
from benchmarks.two import entries
from benchmarks.two.entries import ALONE, GIGABIT, ONE, OURS, SLOW, Entry
from benchmarks.two.runs import LINKS, MARKS, with_unlike_machines

COMMAND = "make bench-two"
_ONE = Entry(ONE, ALONE, ALONE)
# The loss to reach, relative to the last one of one machine.
_TARGET = 1.01


def curve(entry: Entry) -> tuple[list[float], list[float]]:
    """The seconds and the losses at the marks."""
    seconds = np.cumsum(entry.timed.seconds())
    losses = entry.trained.result().losses if entry.trained else [np.nan] * len(MARKS)
    return [seconds[mark - 1] for mark in MARKS], losses


def time_to(entry: Entry, target: float) -> float | None:
    """When the loss first falls to the target, on a line between the marks; None if never."""
    seconds, losses = curve(entry)
    index = next((index for index, loss in enumerate(losses) if loss <= target), None)
    if not index:
        return None if index is None else seconds[0]
    around = slice(index - 1, index + 1)
    return float(np.interp(target, losses[around][::-1], seconds[around][::-1]))


def _seconds(entry: Entry) -> str:
    """The time of all steps, and how many times as fast as one machine that is."""
    end_s, alone_s = (curve(it)[0][-1] for it in (entry, _ONE))
    return f"{end_s:.0f}{'' if entry.timed.is_whole else '*'} ({alone_s / end_s:.2f})"


def trainings() -> Report:
    (*_, alone_s), (*_, alone_loss) = curve(_ONE)
    target = _TARGET * alone_loss
    question = (
        f"How long do the steps take, and when is the held-out loss {target:.3f}, 1 % above the "
        "last one of one machine? Parentheses say how many times as fast as one machine that is."
    )
    report = Report("two", question, command=COMMAND)
    report.columns = ["link", "method", "seconds", "forward", "last loss", "seconds to the target"]

    def add(link: str, entry: Entry) -> None:
        name = ", ".join(filter(None, [entry.method, entry.settings]))
        reached_s, loss = time_to(entry, target), curve(entry)[1][-1]
        cells = [f"{loss:.3f}", f"{reached_s:.0f}" if reached_s else "never"]
        times = [_seconds(entry), shown(entry.timed.result().forward_s)]
        report.rows.append([link, name, *times, *(cells if entry.trained else ["", ""])])

    add("", _ONE)
    for link in LINKS:
        *peers, ours = entries.on(link)
        for entry in (*peers, ours):
            add(link, entry)
        *flags, last = ours.timed.result().messages
        report.notes.append(f"At {link}, it ended with {last.partition(' with ')[2]}.")
        print(link, *flags[-1:])
        if link in (GIGABIT, SLOW):
            own_s = time_to(ours, target)
            best_s = min(filter(None, (time_to(it, target) for it in peers)))
            faster, least = own_s and best_s / own_s, 1.3 if link == GIGABIT else 1.7
            report.goals += [
                Goal("one-machine", link, alone_s / curve(ours)[0][-1], 1.6, True, "times faster"),
                Goal("loss", link, curve(ours)[1][-1] / alone_loss, _TARGET, False, "times"),
                Goal("best-peer", link, faster, least, True, "times faster", "it was not reached"),
            ]
    report.notes.append(
        "Times with * are computed from a few steps. Their losses are from a whole run with the "
        "same settings, and for DDP and fp16 from one machine; PowerSGD was only timed. The loss "
        "is that of rank 0's model, without a flush. One seed; nothing was tuned but the periods. "
        "*Forward* is the median forward pass, which shows how fast the core was in that run."
    )
    return report


def summary() -> Report:
    """The table of the README."""
    report = Report("two_summary", "", command=COMMAND)
    report.columns = ["link", ONE, "DDP", "the fastest peer", OURS]
    for link in LINKS:
        *peers, ours = entries.on(link)
        best = min(peers, key=lambda entry: curve(entry)[0][-1])
        cells = [_seconds(peers[0]), f"{_seconds(best)}, {best.method}", _seconds(ours)]
        report.rows.append([link, f"{curve(_ONE)[0][-1]:.0f}", *cells])
    return report


def steps() -> Report:
    question = "How long does a step take with DDP, and under `localsgd wrap`? These are medians."
    report = Report("two_steps", question, command=COMMAND)
    report.columns = ["steps", "DDP", OURS, "forward"]
    for name, runs in entries.STEPS.items():
        ddp_s, own_s = (run.result().step_s for run in runs)
        forward = " and ".join(shown(run.result().forward_s) for run in runs)
        report.rows.append([name, shown(ddp_s), f"{shown(own_s)} ({own_s / ddp_s:.2f})", forward])
        most = 1.02 if "model" in runs[0].options else 0.9
        report.goals.append(Goal("step", name, own_s / ddp_s, most, False, "times"))
    ported_s, own_s = (sum(run.result().seconds[2:]) for run in entries.PORTED)
    report.notes.append(
        f"A period takes {own_s / ported_s:.2f} times as long as in a script that calls `AutoSGD`."
    )
    report.goals.append(Goal("ported", "a period", own_s / ported_s, 1.02, False, "times"))
    return report


def unlike() -> Report:
    question = (
        "How much does a slower second machine add with `by_speed=True`? A GPT of 3.7 M "
        f"parameters trains at {SLOW}, with 3,072 tokens per step, and busy processes take the "
        "second machine's core. These are samples per second."
    )
    report, runs = Report("two_unlike", question, command=COMMAND), with_unlike_machines(SLOW)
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


def draw(path: Path) -> None:
    figure, target = Figure(figsize=(9, 3.4), layout="constrained"), _TARGET * curve(_ONE)[1][-1]
    for axes, link in zip(figure.subplots(1, len(LINKS), sharey=True), LINKS, strict=True):
        axes.plot(*curve(_ONE), color="#30363d", linestyle="--", label=ONE)
        for entry in (it for it in entries.on(link) if it.trained):
            style = {"color": COLORS.get(entry.method, "#d1341f"), "label": entry.method}
            axes.plot(*curve(entry), linewidth=2.4 if entry.method == OURS else 1.4, **style)
        axes.axhline(target, color="#66788a", linestyle=":")
        axes.set(xlabel="seconds", xlim=(0, 1.3 * curve(_ONE)[0][-1]))
        axes.set_title(link, loc="left")
        axes.spines[["top", "right"]].set_visible(False)
        axes.grid(alpha=0.2)
    figure.supylabel("held-out loss", fontsize="medium")
    figure.legend(
        *axes.get_legend_handles_labels(), loc="outside upper center", ncols=4, frameon=False
    )
    with matplotlib.rc_context({"svg.hashsalt": "two"}):
        figure.savefig(path, metadata={"Date": None})
