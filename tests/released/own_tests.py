"""Runs the main tests of a release against today's source, which must be installed as editable.

    .venv-frameworks/bin/python tests/released/own_tests.py [COMMIT [PATH ...]]

It takes them from git, so the clone needs that commit. Each test that fails must be excused below.
"""

from __future__ import annotations

import re
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Sequence
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
LAST_RELEASE = "9aa1befe"

# By the reason: parts of the ids of the last release's tests that may fail.
EXCUSED = {
    "it imports internals of the former chooser": [
        *("auto/test_auto.py", "auto/test_auto_memory.py", "auto/test_auto_rule.py"),
        *("auto/test_auto_stability.py", "auto/test_auto_stages.py", "auto/test_time_to_loss.py"),
        "sites/test_automatic.py",
    ],
    "the chooser times steps and tries settings in another way": [
        "test_comparing_the_pace_makes_no_local_step_longer",
        "test_waiting_for_rare_rounds_does_not_count_as_computation",
        "test_time_that_collectives_take_from_the_core",
        "test_a_choice_from_the_first_steps_of_a_slow_worker",
        "test_a_step_in_which_a_loop_is_compiled_is_not_timed",
    ],
    "it has the formula of the former encoder of gradients in 4 and 2 bits": [
        "test_a_step_follows_the_weighted_mean_of_the_rounded_means_of_hosts",
        "test_buckets_change_no_bit_and_a_host_sends_one_message",
        "test_the_others_repeat_the_mean_if_a_worker_is_lost_while_it_encodes",
        "test_gradients_are_those_of_the_formula",
    ],
    "its fixture resets a private set of the compiler that no longer exists": [
        "test_exact_gradients_and_their_probe_compile_nothing",
        "test_one_message_recommends_numba_for_a_large_model",
    ],
    "the error for a setting without a step now says so": [
        "test_wrong_usage_is_refused_in_one_line[words7-"
    ],
    "the groups of a hierarchy are torch's now, as the changelog says": [
        "test_a_hierarchy_shows_its_groups_and_values"
    ],
}


def unpack(commit: str, folder: Path) -> None:
    """Writes the release's files, with today's packages in place of its own."""
    archive = subprocess.check_output(["git", "archive", commit], cwd=ROOT)
    subprocess.run(["tar", "-x", "-C", folder], input=archive, check=True)
    for path in (ROOT / "localsgd", ROOT / "comm", *ROOT.glob(".venv*")):
        shutil.rmtree(folder / path.name, ignore_errors=True)
        (folder / path.name).symlink_to(path)


def failures(folder: Path, paths: Sequence[str]) -> list[str]:
    """The ids of the tests that fail, and the files that cannot be imported."""
    pytest = Path(sys.executable).with_name("pytest")
    options = [
        "-q",
        "-rfE",
        "--tb=line",
        "--color=no",
        "--show-capture=no",
    ]
    chosen = ["-m", "main and not long and not faults", "--continue-on-collection-errors", *paths]
    ended = subprocess.run(
        [pytest, *options, *chosen], cwd=folder, stdout=subprocess.PIPE, text=True, check=False
    )
    print(ended.stdout)
    failed = re.findall(r"^(?:FAILED|ERROR) (tests\S*)", ended.stdout, re.MULTILINE)
    if ended.returncode != bool(failed):
        sys.exit(f"pytest has ended with code {ended.returncode}")
    return failed


def excuse_of(test: str) -> str | None:
    reasons = (reason for reason, parts in EXCUSED.items() if any(part in test for part in parts))
    return next(reasons, None)


def main(commit: str = LAST_RELEASE, *paths: str) -> int:
    with tempfile.TemporaryDirectory() as folder:
        unpack(commit, Path(folder))
        failed = failures(Path(folder), paths)
    for test in failed:
        print(f"{test}: {excuse_of(test) or 'NOT EXCUSED'}")
    return int(not all(map(excuse_of, failed)))


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:]))
