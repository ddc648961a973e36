"""Runs what is not in out/two yet, and rewrites the tables and the picture. Needs root."""

from __future__ import annotations

import sys
import time

from benchmarks.jobs import ROOT
from benchmarks.readme import rewrite
from benchmarks.two import runs, tables
from testbed import NotAvailable


def main() -> None:
    begin_s = time.monotonic()
    runs.prepare()
    reports = [tables.trainings(), tables.steps(), tables.unlike()]
    rewrite(ROOT / "benchmarks/README.md", reports)
    tables.draw(ROOT / "docs/pictures/two.svg")
    print(*(report.markdown() for report in reports), sep="\n")
    print(*(goal for report in reports for goal in report.goals), sep="\n")
    print(f"This took {(time.monotonic() - begin_s) / 60:.0f} minutes.")


if __name__ == "__main__":
    try:
        main()
    except NotAvailable as reason:
        sys.exit(str(reason))
