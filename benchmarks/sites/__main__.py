"""Prints the goals of ``SharedDiLoCo``: ``python -m benchmarks.sites [PART ...]``."""

from __future__ import annotations

import logging
import os
import sys
import time

# Before numpy is loaded: every job has one thread for BLAS.
os.environ["OPENBLAS_NUM_THREADS"] = os.environ["OMP_NUM_THREADS"] = "1"

from benchmarks.sites import faults, in_turns, rival, situations, tasks, uneven

PARTS = {
    "situations": situations.rows,
    "random": uneven.random_rows,
    "tasks": tasks.rows,
    "links": uneven.link_rows,
    "order": uneven.order_rows,
    "rival": rival.rows,
    "faults": faults.rows,
    "loss": in_turns.loss_rows,
    "processor": in_turns.processor_rows,
    "download": in_turns.download_rows,
    "join": in_turns.join_rows,
}


def main() -> int:
    logging.getLogger("localsgd").setLevel(logging.ERROR)
    if unknown := set(sys.argv[1:]) - set(PARTS):
        sys.exit(f"parts must be of {', '.join(PARTS)}, got {', '.join(unknown)}")
    print("| what | SharedDiLoCo | GradientMail | goal | |\n|---|---|---|---|---|", flush=True)
    for name in sys.argv[1:] or PARTS:
        begin = time.monotonic()
        for row in PARTS[name]():
            print(row, flush=True)
        print(f"{name} took {time.monotonic() - begin:.0f} s", file=sys.stderr)
    return 0


if __name__ == "__main__":
    sys.exit(main())
