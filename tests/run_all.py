"""Runs all tests (make test-all), or those that fit into CI's time (.ci/run)."""

from __future__ import annotations

import argparse
import json
import math
import os
import re
import shutil
import signal
import subprocess
import sys
import time
from collections import Counter
from contextlib import closing
from hashlib import sha256
from pathlib import Path

from support.parts import CUT_OFF, FAILED, GRACE_S, JOBS, NOT_RUN, PASSED, Part, run_parts

ROOT = Path(__file__).resolve().parents[1]
SLOW = "(long or faults)"
PYTEST, WITH_TORCH = ".venv/bin/pytest", ".venv-frameworks/bin/pytest"
# Each of its tests runs whole files of tests on ranks, and is a part.
LAUNCHES = "tests/frameworks/test_launched_frameworks.py"
# Each part imports torch again, but a long one would run by itself at the end.
FILES_PER_PART = 5
ERROR_LINES = 16


def of_files(files, pytest, needs):
    """A part for each file."""
    return [Part(file, f"{pytest} -v {file}", needs) for file in sorted({*files})]


def required_in_folders(files, pytest, needs):
    """Required parts, each with a few files of one folder, which share a process."""
    parts = []
    for folder in sorted({*map(os.path.dirname, files)}):
        own = sorted({file for file in files if os.path.dirname(file) == folder})
        count = math.ceil(len(own) / FILES_PER_PART)
        for index in range(count):
            name = f"marked ci in {folder}" + f", {index + 1} of {count}" * (count > 1)
            command = f"{pytest} -v {' '.join(own[index::count])}"
            parts.append(Part(name, command, needs, required=True))
    return parts


def plan(chosen):
    """The parts that prepare, and the ``chosen(parts)`` of those that test."""

    def make(target, *needs, **options):
        return Part(f"make {target}", f"make {target}", needs, **options)

    def listing(name, pytest, marks, where, *needs):
        """A part that collects tests, and then adds the parts that run them."""

        def then(output):
            always, others = [], []
            for file, test, is_marked in re.findall(r"^(tests/\S+)::(\w+) ci=(\w+)", output, re.M):
                unit = f"{file}::{test}" if file == LAUNCHES else file
                (always if is_marked == "True" else others).append(unit)
            assert always and others, output
            both = f"{marks} and " if marks else ""
            return chosen(
                required_in_folders(always, f"{pytest} -m '{both}ci'", needs)
                + of_files(others, f"{pytest} -m '{both}not ci'", needs)
            )

        command = f"{pytest} -m '{marks}' -qq --collect-only --list {where}"
        return Part(f"list the slow tests {name}", command, needs, required=True, then=then)

    # No test may use an environment while pip changes it.
    torch = make(
        ".venv-frameworks/tools .venv-frameworks/ray .venv-frameworks/deepspeed/ready triton",
        required=True,
    )
    plain = make(".venv/ready .venv-mpich/ready", required=True)
    tunnels = make("wireguard", plain, required=True)
    both = (plain, torch)
    preparing = [
        *(torch, plain, tunnels),
        listing("without torch", PYTEST, SLOW, "", plain),
        listing(
            "with torch", WITH_TORCH, SLOW, "tests/with_torch tests/*/with_torch tests/wrap", *both
        ),
        *(
            listing(f"of {name}", WITH_TORCH, "", f"tests/{name} tests/*/{name}", *both)
            for name in ("frameworks", "devices")
        ),
    ]
    # Together they are `make test-wide`.
    tests = [make("test", *both, required=True, jobs=JOBS)]
    for suite in ("suite-numpy", "suite-torch"):
        tests.append(make(f"{suite} MARKS='not main and not {SLOW}'", *both, required=True))
    tests += [make(it, torch, required=True) for it in ("lint", "docs", "test-kernels")]
    tests.append(make("test-released", torch, required=True))
    tests.append(make("test-native BUILDS=sanitizers", plain, required=True))
    # After the other part that uses apt.
    compilers = make("test-native BUILDS='fast_math clang zig'", plain, tunnels)
    tests.append(compilers)
    tests += of_files(["tests/conformance"], PYTEST, (plain,))
    versions = "test-versions QUICK=--quick VERSIONS='3.13 3.15'"
    tests += [make(it, plain) for it in ("test-4", "test-6", versions)]
    # The oldest that compiles with Python 3.14. For AMD, it would need ROCm's linker.
    tests.append(make("test-kernels TRITON=3.6.0 ALSO='-k \"not gfx\"'", torch))
    if shutil.which("micromamba"):
        tests.append(make("test-bucket", plain))
        # After the other parts that use apt.
        tests.append(make("test-native BUILDS=aarch64", plain, tunnels, compilers))
    else:
        print("micromamba is not installed, so the bucket and aarch64 are not tested.")
    internet = map(str, Path("tests/internet").glob("test_*.py"))
    tests += of_files(internet, f"{WITH_TORCH} -m ''", (*both, tunnels))
    return [*preparing, *chosen(tests)]


def last_errors(log):
    """The last lines in which pytest names an error or a failed test; a viewer may show no more."""
    lines = re.findall(r"^(?:E  |FAILED |ERROR ).*\S", log.read_text(errors="replace"), re.M)
    return [f"    {it[:300]}" for it in lines[-ERROR_LINES:]]


def report(parts, folder):
    failed = [it for it in parts if it.outcome == FAILED]
    for part in failed:
        lines = part.log(folder).read_text(errors="replace").splitlines()
        print(f"\n=== {part.name}", *[it for it in lines if " PASSED " not in it][-200:], sep="\n")
    times = (folder / "tests.txt").read_text().splitlines()
    # Each rank of a job reports its own time.
    slowest = {it.split()[2]: it for it in sorted(times, key=lambda it: int(it.split()[0]))}
    lines = sorted(slowest.values(), key=lambda it: -int(it.split()[0]))
    print("\nThe slowest tests:", *lines[:10], sep="\n")
    ran = [it for it in parts if it.elapsed_s or it.required]
    ran.sort(key=lambda it: (not it.required, -it.elapsed_s))
    print("\nelapsed     CPU", *ran, sep="\n")
    counts = Counter(it.outcome for it in parts)
    totals = (f"{counts[it]} {it.lower()}" for it in (PASSED, FAILED, CUT_OFF, NOT_RUN))
    print(f"\nParts: {', '.join(totals)}. Their output is in {folder}.")
    for part in failed:
        print(f"{FAILED}: {part.command}", *last_errors(part.log(folder)), sep="\n")


def run(plan, folder, commit, *, resume, only="", limit_s=math.inf):
    """Returns whether no part has failed.

    With ``resume`` no test is required, and parts that an unfinished run has passed are left out.
    """
    start_s, record, tests = time.monotonic(), folder / "passed.json", []
    if not (resume and record.exists()):
        shutil.rmtree(folder, ignore_errors=True)
    folder.mkdir(parents=True, exist_ok=True)
    (folder / "tests.txt").touch()
    passed = json.loads(record.read_text()) if record.exists() else {}
    if passed:
        commits = ", ".join(sorted({it[:8] for it in passed.values()}))
        print(f"{len(passed)} parts have passed at {commits}; delete {folder} to repeat them.")

    def chosen(parts):
        parts = [it for it in parts if re.search(only, it.command)]
        for part in parts:
            part.required &= not resume
            part.outcome = PASSED if part.command in passed else NOT_RUN
        tests.extend(parts)
        return parts

    def order(part):
        if part.required:
            # Suites, and parts with many files, start early, so that none runs alone at the end.
            is_suite = "suite" in part.name or part.name == "make test-released"
            return not part.then, -part.jobs, not is_suite, -part.command.count(".py")
        return sha256(f"{commit} {part.name}".encode()).digest()

    def is_late():
        return time.monotonic() - start_s > limit_s - 3 * GRACE_S

    parts = plan(chosen)
    try:
        with closing(run_parts(parts, folder, is_late, order)) as ended:
            for part in ended:
                print(part, flush=True)
                if resume and part in tests and part.outcome == PASSED:
                    passed[part.command] = commit
                    record.write_text(json.dumps(passed, indent=0))
    finally:
        report(parts, folder)
        print(f"All took {(time.monotonic() - start_s) / 60:.1f} minutes.")
    if not only and all(it.outcome == PASSED for it in parts):
        record.unlink(missing_ok=True)
    return not any(it.outcome == FAILED for it in parts)


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--ci", action="store_true", help="start afresh, with what CI always runs")
    parser.add_argument("--minutes", type=float, default=math.inf, help="stop after this time")
    parser.add_argument("--spent-s", type=float, default=0, help="time that is already used")
    parser.add_argument("--only", default="", help="a pattern for the tests' files or targets")
    parser.add_argument("--commit", help="the hash that orders the slow files; default: HEAD's")
    asked = parser.parse_args()
    os.chdir(ROOT)
    commit = asked.commit or subprocess.getoutput("git rev-parse HEAD 2>/dev/null")
    print(f"The slow files run in the order of --commit {commit}", flush=True)
    folder = Path("out", "ci" if asked.ci else "test-all")
    os.environ["LOCALSGD_TEST_TIMES"] = str(ROOT / folder / "tests.txt")
    # Tests between hosts, or of the kernels, that cannot run must not count as passed.
    os.environ.update(LOCALSGD_REQUIRE_HOSTS="1", LOCALSGD_REQUIRE_KERNELS="1")
    os.environ.pop("PYTHONDONTWRITEBYTECODE", None)
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    limit_s = 60 * asked.minutes - asked.spent_s
    try:
        return not run(plan, folder, commit, resume=not asked.ci, only=asked.only, limit_s=limit_s)
    except KeyboardInterrupt:
        return 130


if __name__ == "__main__":
    sys.exit(main())
