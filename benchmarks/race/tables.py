"""The tables of the race, as sections of benchmarks/README.md."""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Mapping, Sequence
from statistics import mean

from benchmarks.race import entries
from benchmarks.race.entries import AUTOMATIC, BY_HAND, DDP, FAST, PEERS, SEEDS, SLOW, link_name
from benchmarks.race.runs import Curve, Entry, Run
from benchmarks.race.standings import Standings
from benchmarks.report import Goal, Report
from localsgd.comm.units import size_in_words

COMMAND = "make bench-race"
# Printed where a goal of this name is missed.
REASONS = {
    f"time to the target, {AUTOMATIC}": (
        "torchft hides its rounds behind long periods, too. It needs more steps, but on two cores "
        "our frequent rounds make each step slower. Twice its speed would be about that of DDP "
        "without any communication."
    ),
}


def goals(race: Standings, distant: Sequence[Goal]) -> Report:
    """What the project set out to show, and what was measured."""
    found: list[Goal] = []

    def want(name: str, setting: str, measured: float, bound: float, unit: str) -> None:
        at_least = unit.startswith(("times fewer", "times faster"))
        found.append(Goal(name, setting, measured, bound, at_least, unit))

    def gap(entry: Entry, baseline: Entry) -> float:
        return float(
            100 * (race.of(entry, SLOW).losses[-1] / race.of(baseline, FAST).losses[-1] - 1)
        )

    synchronous = race.of(entries.BASELINE, SLOW).sent_bytes[-1]
    for entry in (entries.MUON_FEW_BYTES, entries.FEW_BYTES):
        name, is_muon = f"few bytes, {entry.inner} inside", entry.inner == "Muon"
        saving = synchronous / race.of(entry, SLOW).sent_bytes[-1]
        want(name, "bytes", saving, 100, "times fewer than DDP")
        want(name, "loss", gap(entry, entries.BASELINE), 0 if is_muon else 3, "% above DDP, AdamW")
        if is_muon:
            want(name, "loss", gap(entry, entries.MUON_BASELINE), 5, "% above DDP, Muon")
    for ours in (AUTOMATIC, BY_HAND):
        name, slow_s = f"time to the target, {ours}", race.seconds(SLOW, ours)
        want(name, link_name(SLOW), race.seconds(SLOW, DDP) / slow_s, 20, "times faster than DDP")
        ratio = race.seconds(SLOW, *PEERS) / slow_s
        want(name, link_name(SLOW), ratio, 2, "times faster than the best peer")
        ratio = race.seconds(FAST, ours) / race.seconds(FAST, DDP)
        want(name, link_name(FAST), ratio, 1, "times DDP's")
    for link in race.on:
        ratio = race.seconds(link, AUTOMATIC) / race.seconds(link, BY_HAND)
        want("AutoSGD against the best by hand", link_name(link), ratio, 1.2, "times the time")
    found += [Goal(**{**vars(goal), "name": "a round of 32 MB"}) for goal in distant]
    report = Report("race_goals", "Which goals are met?", command=COMMAND)
    report.columns = ["goal", "setting", "wanted", "measured", ""]
    for goal in found:
        verdict = "met" if goal.kept else "**missed**"
        is_timed = goal.measured != 0 and math.isfinite(goal.measured or 0)
        number = goal.number if is_timed else "target not reached"
        report.rows.append([goal.name, goal.setting, goal.bound, number, verdict])
    missed = dict.fromkeys(goal.name for goal in found if not goal.kept)
    report.notes = [f"Missed, {name}: {REASONS[name]}" for name in missed if name in REASONS]
    return report


def times(race: Standings, curves: Mapping[str, Curve]) -> Report:
    question = (
        f"How many seconds does it take to reach {race.target:.3f} bits per character? Parentheses "
        "show the time relative to AutoSGD, and the range of the seeds."
    )
    report = Report("race_entries", question, command=COMMAND)
    report.columns = ["link", "method", "settings", "to the target", "to the end", "last loss"]
    report.columns.append("a host sends")
    for link, standings in race.on.items():
        for each in standings:
            seconds, entry = each.seconds_to(race.target), each.entry
            reached = f"{seconds:.1f} ({seconds / race.seconds(link, AUTOMATIC):.2f})"
            cells = [reached if math.isfinite(seconds) else "not reached"]
            cells += [_with_range(each.last_seconds, ".1f"), _with_range(each.last_losses, ".3f")]
            cells.append(size_in_words(each.sent_bytes[-1]))
            report.rows.append([link_name(link), entry.method, entry.settings, *cells])
    step_s = min(each.seconds[-1] / each.entry.steps for on in race.on.values() for each in on)
    waits = [
        f"{race.of(entries.BASELINE, link).seconds[-1] / entries.BASELINE.steps / step_s - 1:.3g}"
        for link in race.on
    ]
    report.notes.append(
        f"A step takes {1e3 * step_s:.1f} ms at best. DDP adds {', '.join(waits)} times that on "
        "the three links; on the first, that is mostly processor time for sending."
    )
    run = entries.CHECK
    whole, computed = curves[run.key], race.of(run.entry, run.link)
    report.notes.append(
        f"Check of {run.entry.method} at {link_name(run.link)}: a whole run took "
        f"{whole.seconds[-1]:.1f} s, sent {size_in_words(whole.sent_bytes[-1])} and ended at "
        f"{whole.losses[-1]:.4f}. Computed were {computed.seconds[-1]:.1f} s, "
        f"{size_in_words(computed.sent_bytes[-1])} and {computed.last_losses[0]:.4f}."
    )
    return report


def _with_range(values: Sequence[float], form: str) -> str:
    if len(values) == 1:
        return f"{values[0]:{form}} (computed)"
    return f"{mean(values):{form}} ({min(values):{form}} to {max(values):{form}})"


def large_batches(curves: Mapping[str, Curve]) -> Report:
    question = (
        f"With 32 times the batch at {link_name(FAST)}, DDP waits little. Is AutoSGD as fast there?"
    )
    report = Report("race_large_batches", question, command=COMMAND)
    report.columns = ["method", "settings", "seconds", "last loss"]
    for entry in entries.LARGE_BATCHES:
        found = [curves[Run("large batches", FAST, entry, seed).key] for seed in SEEDS]
        seconds = _with_range([curve.seconds[-1] for curve in found], ".1f")
        losses = _with_range([curve.losses[-1] for curve in found], ".3f")
        report.rows.append([entry.method, entry.settings, seconds, losses])
        lines = Counter(curve.choice for curve in found if curve.choice)
        report.notes += [f"In {n} of {len(found)} runs: `{line}`" for line, n in lines.items()]
    return report
