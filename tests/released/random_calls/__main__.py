"""Compares random sequences of the core's public calls on a release and on today's source."""

from __future__ import annotations

import argparse
import json
import os
import re
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from released.own_tests import LAST_RELEASE, ROOT
from released.random_calls import FIRST_PLANNED_SEED

# For each job: the options of its launcher, and its seeds.
JOBS = {
    "threads": (None, range(168)),
    "mpi": (["-n", "2"], range(1000, 1080)),
    "mpi-hosts": (["-n", "3", "--layout", "2+1"], range(2000, 2020)),
    "planned-threads": (None, range(FIRST_PLANNED_SEED, FIRST_PLANNED_SEED + 160)),
    "planned-mpi": (["-n", "2"], range(FIRST_PLANNED_SEED + 1000, FIRST_PLANNED_SEED + 1060)),
    "planned-mpi-hosts": (
        ["-n", "3", "--layout", "2+1"],
        range(FIRST_PLANNED_SEED + 2000, FIRST_PLANNED_SEED + 2016),
    ),
}
# By the release and the reason: a regular expression for intended differences from that release,
# as this script prints them.
INTENDED: dict[str, dict[str, str]] = {
    "84882043": {
        "a state has the order of an own optimizer's dicts": r"/averager/paths/\d+: was absent",
        "unequal anchors get a warning": r"begun with different parameters.*: was absent",
        "a flush may warn of the warm-up first": r"^/warning .*not averaged in the warm-up",
    },
    "f481296f": {
        "the error about period advises after=": r"the period cannot be set.*after=averager\.step",
    },
}
_SHOWN = 10
# The values of LOCALSGD_KERNELS with which today's source runs.
KERNELS = {"with the kernels": "1", "in numpy": "0"}

Outcomes = list[dict[str, str]]


def unpack(commit: str, folder: str) -> None:
    archive = subprocess.check_output(["git", "archive", commit, "localsgd", "comm"], cwd=ROOT)
    subprocess.run(["tar", "-x", "-C", folder], input=archive, check=True)


def record(source: Path, job: str, seeds: range, kernels: str) -> dict[int, list[Outcomes]]:
    """For each seed, the outcomes on each rank with the package in ``source``."""
    launch = JOBS[job][0]
    command = [sys.executable, "-m", "released.random_calls.record"]
    command += ["mpi" if launch else "threads", str(seeds.start), str(seeds.stop)]
    if launch:
        command = [sys.executable, "-m", "localsgd.cli", "run", *launch, "--", *command]
    path = os.pathsep.join([str(source), str(ROOT / "tests")])
    env = {**os.environ, "PYTHONPATH": path, "PYTHONHASHSEED": "0", "OMP_NUM_THREADS": "1"}
    env["LOCALSGD_KERNELS"] = kernels
    with tempfile.TemporaryDirectory() as folder:
        ended = subprocess.run(
            command, cwd=folder, env=env, capture_output=True, text=True, check=False
        )
        files = {seed: sorted(Path(folder).glob(f"{seed}-*.json")) for seed in seeds}
        if ended.returncode:
            seed = next((seed for seed in seeds if not files[seed]), None)
            sys.exit(f"{ended.stderr[-4000:]}\n--job {job} --seed {seed} has failed in {source}")
        return {seed: [json.loads(file.read_text()) for file in files[seed]] for seed in seeds}


def differences(before: dict[str, str], now: dict[str, str], release: str) -> Iterator[str]:
    intended = INTENDED.get(release, {}).values()
    for key in before | now:
        if before.get(key) != now.get(key):
            line = f"{key}: was {before.get(key, 'absent')}, is {now.get(key, 'absent')}"
            if not any(re.search(pattern, line) for pattern in intended):
                yield line


def first_difference(before: list[Outcomes], now: list[Outcomes], release: str) -> str | None:
    """Describes the first call of a sequence with another outcome on any rank."""
    for index in range(min(map(len, before + now))):
        for rank, (old, new) in enumerate(zip(before, now, strict=True)):
            if lines := list(differences(old[index], new[index], release)):
                recipe, *calls = (facts["/call"].strip("'") for facts in old[: index + 1])
                return "\n  ".join([recipe, f"rank {rank} after {', '.join(calls)}", *lines[:4]])
    return None


def print_differences(
    job: str, before: dict[int, list[Outcomes]], now: dict[int, list[Outcomes]], release: str
) -> int:
    """Prints the first sequences that differ; returns how many do."""
    texts = {seed: first_difference(before[seed], now[seed], release) for seed in before}
    differing = [seed for seed in texts if texts[seed]]
    for seed in differing[:_SHOWN]:
        print(f"--job {job} --seed {seed}: {texts[seed]}")
    return len(differing)


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("release", nargs="?", default=LAST_RELEASE, help="A commit.")
    parser.add_argument("--job", choices=JOBS, help="Run only this job.")
    parser.add_argument("--seed", type=int, help="Run this seed instead of the usual ones.")
    parser.add_argument("--count", type=int, default=1, help="Run so many seeds from --seed on.")
    args = parser.parse_args()
    failed = False
    with tempfile.TemporaryDirectory() as release, ThreadPoolExecutor(2) as pool:
        unpack(args.release, release)
        for job in [args.job] if args.job else JOBS:
            seeds = JOBS[job][1] if args.seed is None else range(args.seed, args.seed + args.count)
            before = pool.submit(record, Path(release), job, seeds, "0")
            runs = {name: pool.submit(record, ROOT, job, seeds, on) for name, on in KERNELS.items()}
            for name, now in runs.items():
                count = print_differences(job, before.result(), now.result(), args.release)
                print(f"{job}, {name}: {count} of {len(seeds)} sequences differ", flush=True)
                failed |= bool(count)
    return int(failed)


if __name__ == "__main__":
    sys.exit(main())
