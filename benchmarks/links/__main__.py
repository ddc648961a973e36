"""Runs what is not in out/links yet, and rewrites its tables and picture. Needs root."""

from __future__ import annotations

import argparse
from collections.abc import Mapping, Sequence
from statistics import fmean
from typing import TypeAlias

from benchmarks.jobs import ROOT
from benchmarks.links import sides, task
from benchmarks.links.picture import draw
from benchmarks.links.runs import Job
from benchmarks.links.sides import Side, Training
from benchmarks.links.times import Time, best_rate, best_variants, of_peer, of_wrap, reference
from benchmarks.readme import publish, show
from benchmarks.report import Goal, Report

# For each job and side, the times of the seeds.
Table: TypeAlias = dict[Job, dict[str, list[Time]]]

HEADLINE = [Job(task.WHOLE, ratio) for ratio in (1, 4, 16, 64)]
GROUPS = (HEADLINE, [Job(task.CUT, 4), Job(task.CUT, 64)], [Job(task.CUT, 16, hosts=4)])
_COMMAND = "make bench-links"


def measure(jobs: Sequence[Job]) -> Table:
    """For jobs that differ only in their link."""
    first = jobs[0]
    # It leaves the compiled loops on disk.
    first._replace(ratio=4).runs([Training(Side(sides.WRAP), 32, first.task.first_rate)])
    table: Table = {job: {sides.WRAP: of_wrap(job)} for job in jobs}
    alone = [Side(sides.ALONE), Side(sides.ALONE, rows=first.task.batch // first.hosts)]
    for name, variants in {**sides.PEERS, sides.ALONE: alone}.items():
        for job, side in best_variants(jobs, variants).items():
            table[job][name] = of_peer(job, side)
    return table


def _relative(job: Job, times: Sequence[Time]) -> list[float]:
    return [time.bare_steps / reference(job) for time in times]


def _goals(job: Job, times: Mapping[str, Sequence[Time]]) -> list[Goal]:
    means = {name: fmean(_relative(job, of_seeds)) for name, of_seeds in times.items()}
    ours = means[sides.WRAP]
    peer = min(means[name] for name in sides.PEERS)
    lead = {Job(task.WHOLE, 64): 1.5, Job(task.CUT, 4): 1 / 1.05}.get(job, 1.0)
    limit = 1.15 if job.ratio <= 4 else 1.25
    return [
        Goal("against the best peer", str(job), peer / ours, lead, True, "times as fast"),
        Goal("near the limit", str(job), ours, limit, False, "times DDP's time"),
    ]


def _bound(times: Sequence[Time]) -> str:
    return "" if all(time.is_reached for time in times) else "> "


def _time_cell(job: Job, times: Sequence[Time]) -> str:
    relative = _relative(job, times)
    spread = f" [{min(relative):.2f} - {max(relative):.2f}]" if len({*relative}) > 1 else ""
    return f"{_bound(times)}{fmean(relative):.2f}{spread}"


def _parts_cell(job: Job, times: Sequence[Time]) -> str:
    steps = fmean(time.steps for time in times)
    pace = fmean(time.bare_steps for time in times) / steps
    return f"{_bound(times)}{steps / job.task.steps:.2f} × {pace:.2f}"  # noqa: RUF001


def times_report(table: Table) -> Report:
    question = "Relative to DDP without a slow link; the mean and the range of three seeds."
    report = Report("links", question, command=_COMMAND)
    report.columns = ["ratio", *map(str, table)]
    report.rows.append(["Mbit/s", *(str(job.link and job.link.rate_mbit) for job in table)])
    for name in table[HEADLINE[0]]:
        report.rows.append([name, *(_time_cell(job, table[job][name]) for job in table)])
    report.goals = [goal for job in table for goal in _goals(job, table[job])]
    return report


def parts_report(table: Table) -> Report:
    question = "The steps to the loss relative to DDP's, times their mean length in bare steps."
    report = Report("links_parts", question, command=_COMMAND)
    report.columns = ["ratio", *map(str, table)]
    for name in (sides.WRAP, sides.TORCHFT, sides.POST_LOCAL, sides.POWER_SGD):
        report.rows.append([name, *(_parts_cell(job, table[job][name]) for job in table)])
    paces = (f"{reference(job) / job.task.steps:.2f}" for job in table)
    report.rows.append(["a step of DDP without a slow link", *paces])
    report.rows.append(["a bare step, ms", *(f"{1000 * job.bare_s():.0f}" for job in table)])
    return report


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument(
        "--headline", action="store_true", help="only print the columns of the whole model"
    )
    is_short = parser.parse_args().headline
    task.prepare()
    table: Table = {}
    for jobs in [HEADLINE] if is_short else GROUPS:
        table |= measure(jobs)
    reports = [times_report(table), parts_report(table)]
    curves = {
        job: {name: _relative(job, times) for name, times in table[job].items()} for job in HEADLINE
    }
    if is_short:
        show(reports)
        draw(curves, ROOT / "out/links/links.png")
    else:
        publish(reports)
        draw(curves, ROOT / "docs/pictures/links.png")
    for job, of_sides in table.items():
        print(f"{job}, at a rate of {best_rate(job.task):g}")
        for name, times in of_sides.items():
            print(f"  {name}:", "; ".join(dict.fromkeys(time.variant for time in times)))


if __name__ == "__main__":
    main()
