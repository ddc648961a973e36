"""Runs what is not in out/two yet, and rewrites the tables and the picture. Needs root."""

from __future__ import annotations

import re
import sys
import time

from benchmarks.jobs import ROOT
from benchmarks.readme import rewrite
from benchmarks.two import entries, runs, tables
from testbed import NotAvailable


def main() -> None:
    begin_s = time.monotonic()
    runs.prepare()
    # First what is compared with one machine, since a machine's speed can drift.
    for entry in (entries.on(link)[-1] for link in reversed(runs.LINKS)):
        entries.ALONE.result(), entry.timed.result()
    reports = [tables.unlike(), tables.steps(), tables.trainings()]
    rewrite(ROOT / "benchmarks/README.md", reports)
    front, table = ROOT / "README.md", tables.summary().markdown().strip()
    front.write_text(
        re.sub(r"^\| link \|.*(\n\|.*)*", table, front.read_text(), flags=re.MULTILINE)
    )
    tables.draw(ROOT / "docs/pictures/two.svg")
    print(*(report.markdown() for report in reports), sep="\n")
    print(*(goal for report in reports for goal in report.goals), sep="\n")
    print(f"This took {(time.monotonic() - begin_s) / 60:.0f} minutes.")


if __name__ == "__main__":
    try:
        main()
    except NotAvailable as reason:
        sys.exit(str(reason))
