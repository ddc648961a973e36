"""Runs what is not in out/links yet, and rewrites its table and picture. Needs root."""

from __future__ import annotations

import argparse
from collections import Counter
from collections.abc import Mapping

from benchmarks.jobs import ROOT
from benchmarks.links import runs, sides, task
from benchmarks.links.picture import draw
from benchmarks.links.runs import Row, Time
from benchmarks.links.sides import Side
from benchmarks.readme import publish
from benchmarks.report import Goal, Report
from localsgd.auto.rule import Costs, Trainee, best_local

LINKS = (Row(1), Row(4), Row(16, ping_ms=40), Row(64))
ROWS = (*LINKS, Row(16, hosts=4), Row(4, passes=4))
_GRADIENTS = {
    f"{bits} bits": [Side(sides.WRAP, settings=f"{{0: dict(bits={bits})}}")] for bits in (8, 4, 2)
}
_LOCAL = "local steps"


def local_steps(row: Row) -> Side:
    """The rule's best ones for the nominal link."""
    latency = row.ping_ms / 1000 / runs.reference(row).bare_s
    exact = latency + row.ratio * 2 * (row.hosts - 1) / row.hosts
    costs = Costs(1, exact, compressed_s=latency + 0.2, latency_s=latency, reserve=0.3)
    setting = best_local(costs, Trainee(workers=row.hosts, hosts=row.hosts), 0.1)
    return Side(sides.WRAP, settings=f"{{0: {setting}}}")


def times_of(row: Row) -> dict[str, Time]:
    """Each side's best time, relative to DDP without a slow link."""
    times = {
        sides.WRAP: runs.whole_run(row, Side(sides.WRAP)),
        sides.ALONE: runs.alone(row),
        **runs.best_times(row, {**sides.PEERS, **_GRADIENTS}),
        _LOCAL: runs.whole_run(row, local_steps(row)),
    }
    unit = runs.reference_time(row)
    return {name: time._replace(bare_steps=time.bare_steps / unit) for name, time in times.items()}


def goals_of(row: Row, times: Mapping[str, Time]) -> list[Goal]:
    ours = times[sides.WRAP].bare_steps
    peer = min(times[name].bare_steps for name in (sides.ALONE, *sides.PEERS))
    by_hand = min(times[name].bare_steps for name in (*_GRADIENTS, _LOCAL))
    limit = 1.15 if row.ratio <= 4 else 1.35
    return [
        Goal("ahead of every peer", str(row), peer / ours, 1, True, "times as fast"),
        Goal("near the limit", str(row), ours, limit, False, "times DDP's time"),
        Goal("it chooses well", str(row), ours / by_hand, 1.1, False, "times the best setting's"),
    ]


def _cell(time: Time) -> str:
    return f"{'' if time.is_reached else '> '}{time.bare_steps:.2f}"


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--choices", type=int, default=10, help="runs of wrap in each row")
    count = parser.parse_args().choices
    task.prepare()
    # It leaves the compiled loops on disk.
    for side in (*map(local_steps, LINKS[:2]), *(each[0] for each in _GRADIENTS.values())):
        runs.runs(Row(), {side: 24}, "compiling")
    table = {row: times_of(row) for row in ROWS}

    question = "How long does each side take, relative to DDP without a slow link?"
    report = Report("links", question, command="make bench-links")
    report.columns = ["sending ÷ step", *map(str, ROWS)]
    report.rows.append(["Mbit/s", *(str(row.link and row.link.rate_mbit) for row in ROWS)])
    for name in table[ROWS[0]]:
        label = f"by hand: {name}" if name in (*_GRADIENTS, _LOCAL) else name
        report.rows.append([label, *(_cell(table[row][name]) for row in ROWS)])
    choice_cells = []
    for row, times in table.items():
        report.goals += goals_of(row, times)
        chosen = [times[sides.WRAP].variant, *runs.choices(row, count - 1)]
        # Periods and fragments follow the measured times.
        kinds = [_LOCAL if "round" in choice else choice for choice in chosen]
        same = kinds.count(kinds[0])
        choice_cells.append(f"{kinds[0]} ({same} of {count} runs)")
        share = max(Counter(kinds).values()) / count
        report.goals.append(Goal("the same choice", str(row), share, 0.9, True, "of the runs"))
        variants = (f"{name}: {time.variant}" for name, time in times.items() if time.variant)
        print(f"{row}: {Counter(chosen)}", *variants, sep="\n  ")
    report.rows.append(["`wrap` ends with", *choice_cells])
    publish([report])
    curves = {name: [table[row][name].bare_steps for row in LINKS] for name in table[ROWS[0]]}
    draw(LINKS, curves, ROOT / "docs/pictures/links.png")


if __name__ == "__main__":
    main()
