"""Runs the tests of devices on this machine's accelerators, each file as a part with a time limit.

Tests of a backend such as NCCL need as many devices as they have ranks, and are skipped otherwise.
Ends with 1 if a part does not pass, and with 77 if there is no accelerator.
"""

from __future__ import annotations

import argparse
import os
import re
import shlex
import sys
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from benchmarks.gpu.parts import (
    NO_GPU,
    ROOT,
    TOTAL_S,
    find_accelerator,
    has_jax_for_gpus,
    header,
    run_part,
)

TESTS = ROOT / "tests"
# A file has up to three processes at a time, each with its own context on the GPU.
CORES_PER_PART, MOST_PARTS = 2, 8
RESULT = re.compile(r"^\S*?::(.+?) (PASSED|FAILED|ERROR|SKIPPED|$)", re.M)


def default_files():
    files = [*TESTS.glob("*/devices/test_*.py"), *TESTS.glob("devices/test_*.py")]
    if has_jax_for_gpus():
        files.append(TESTS / "frameworks" / "test_jax_device.py")
    # These test the simulation, and this command on it.
    return [
        it for it in files if it.name not in ("test_simulated_device.py", "test_gpu_commands.py")
    ]


def check(file, kind, options, limit_s):
    """Whether the tests of a file have passed, and its row of the table."""
    name = file.stem.removeprefix("test_")
    log = options.logs / f"{name}.log"
    command = [sys.executable, "-P", "-m", "pytest", "-v", "--tb=short", "-p", "no:cacheprovider"]
    command += ["-m", "not faults", *shlex.split(options.pytest), str(file)]
    start = time.monotonic()
    outcome = run_part(command, [{"LOCALSGD_TEST_DEVICE": kind}], log, limit_s)
    print(f"{name}: {outcome} after {time.monotonic() - start:.0f} s", flush=True)
    results = RESULT.findall(log.read_text(errors="replace"))
    counts = Counter(result for _, result in results)
    # A test that hangs has no result.
    failed = [test for test, result in results if result not in ("PASSED", "SKIPPED")]
    words = f"{outcome}: {failed[0]}" if failed else outcome
    cells = name, counts["PASSED"], counts["SKIPPED"], len(failed), words
    return outcome == "passed", f"| {' | '.join(map(str, cells))} |"


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("files", nargs="*", type=Path, help="by default all tests of devices")
    parser.add_argument("--device", help="the type of the devices; by default torch's accelerator")
    parser.add_argument("--pytest", default="", metavar="OPTIONS", help="as in --pytest='-k graph'")
    parser.add_argument("--limit-s", type=float, default=240, help="for each file")
    parser.add_argument("--logs", type=Path, default=ROOT / "out" / "check-gpu")
    options = parser.parse_args()
    deadline = time.monotonic() + TOTAL_S
    if (kind := find_accelerator(options.device)) is None:
        print("no GPU here: nothing was checked")
        return NO_GPU

    def check_in_time(file):
        limit_s = min(options.limit_s, deadline - time.monotonic())
        return check(file.resolve(), kind, options, limit_s)

    at_once = min(MOST_PARTS, max(1, len(os.sched_getaffinity(0)) // CORES_PER_PART))
    with ThreadPoolExecutor(at_once) as threads:
        passed, rows = zip(
            *threads.map(check_in_time, options.files or default_files()), strict=True
        )
    print(f"\nThe logs are in {options.logs}. For a report, paste the lines from here on.")
    print(
        header(kind),
        "",
        "| tests | passed | skipped | failed | result |",
        "|---" * 5 + "|",
        sep="\n",
    )
    print(*sorted(rows), sep="\n")
    return int(not all(passed))


if __name__ == "__main__":
    sys.exit(main())
