"""Runs the race, rewrites its tables in benchmarks/README.md, and draws its picture. Needs root."""

from __future__ import annotations

import argparse
import json
import re
import sys
import time
from collections.abc import Callable, Iterable, Mapping
from dataclasses import asdict
from itertools import groupby

from benchmarks import hosts_distant
from benchmarks.jobs import ROOT
from benchmarks.race import entries, picture, runs, tables
from benchmarks.race.entries import FAST, SEEDS
from benchmarks.race.runs import Curve, Run
from benchmarks.race.standings import Standings, is_computed, pace
from benchmarks.readme import rewrite
from benchmarks.report import Report
from testbed import Hosts, NotAvailable

DISTANT = runs.CACHE.with_name("distant.json")
_LIMIT_S = 3600.0
# A link that let more pass at once after a pause would carry small rounds for free.
_BURST_S, _LEAST_BURST_BYTES = 0.0005, 3200
_ALL = [(entry, link) for link, those in entries.ON.items() for entry in those]

# The runs of each part, given the results of the earlier ones. The methods take turns with each
# seed, since the speed of a machine drifts.
PARTS: dict[str, Callable[[Mapping[str, Curve]], list[Run]]] = {
    "whole": lambda _: [
        Run("gpt", link, entry, seed)
        for seed in SEEDS
        for entry, link in _ALL
        if not is_computed(entry, link)
    ],
    "short": lambda curves: [
        *(pace(entry, link, curves) for entry, link in _ALL if is_computed(entry, link)),
        entries.CHECK,
    ],
    "large batches": lambda _: [
        Run("large batches", FAST, entry, seed) for seed in SEEDS for entry in entries.LARGE_BATCHES
    ],
}


def launch(wanted: Iterable[Run]) -> None:
    """Runs them, in one job for each link; the workers save the results."""
    by_link = sorted(wanted, key=lambda run: run.link)
    for (task, link), those in groupby(by_link, lambda run: (run.task, run.link)):
        rate_gbit = entries.LINKS[link]
        burst_bytes = max(_LEAST_BURST_BYTES, int(_BURST_S * rate_gbit * 1e9 / 8))
        env = {"PYTHONPATH": str(ROOT / "examples"), "RUST_LOG": "error"}
        env |= {"TORCH_CPP_LOG_LEVEL": "ERROR"}
        given = json.dumps([asdict(run) for run in those])
        command = [sys.executable, "-m", "benchmarks.race.worker", given]
        ranks = [1] * entries.WORKERS[task]
        with Hosts(ranks, rate_gbit=rate_gbit, burst_bytes=burst_bytes) as hosts:
            if hosts.run(command, timeout_s=_LIMIT_S, env=env, capture=False).returncode:
                sys.exit("a run failed; start the race again to continue with it")


def main() -> None:
    names = [*PARTS, "distant"]
    parser = argparse.ArgumentParser(prog="python -m benchmarks.race", description=__doc__)
    parser.add_argument(
        "--again",
        metavar="PATTERN",
        help="forget the results whose part and name match this regular expression; the others "
        "in out/race are not measured again",
    )
    parser.add_argument("--only", choices=names, help="measure this part, and write no tables")
    asked, began_s = parser.parse_args(), time.monotonic()

    def is_stale(name: str) -> bool:
        return asked.again is not None and re.search(asked.again, name) is not None

    used: list[str] = []
    for part, runs_of in PARTS.items():
        if asked.only in (None, part):
            curves = runs.load()
            wanted = runs_of(curves)
            stale = {run.key for run in wanted if is_stale(f"{part}; {run.key}")}
            runs.save({key: curve for key, curve in curves.items() if key not in stale})
            launch(run for run in wanted if run.key in stale or run.key not in curves)
            used += [run.key for run in wanted]
    if asked.only in (None, "distant") and (is_stale("distant") or not DISTANT.exists()):
        measured = hosts_distant.measure(hosts_distant.ROUNDS)
        DISTANT.parent.mkdir(parents=True, exist_ok=True)
        DISTANT.write_text(json.dumps(measured.as_json(), ensure_ascii=False) + "\n")
    if asked.only is not None:
        return
    curves, distant = runs.load(), Report.from_json(json.loads(DISTANT.read_text()))
    runs.save({key: curves[key] for key in used}, ROOT / "benchmarks/race/results.jsonl")
    race = Standings(curves)
    reports = [tables.large_batches(curves), distant]
    reports += [tables.times(race, curves), tables.goals(race, distant.goals)]
    rewrite(ROOT / "benchmarks/README.md", reports)
    picture.draw(race, ROOT / "docs/pictures/race.svg")
    print(*(report.markdown() for report in reports), sep="\n")
    print(f"This took {(time.monotonic() - began_s) / 60:.0f} minutes.")


if __name__ == "__main__":
    try:
        main()
    except NotAvailable as reason:
        sys.exit(str(reason))
