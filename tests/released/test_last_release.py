"""What the last release's pages and examples show works with today's library."""

import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from support.pages import ROOT

# The deliberate breaks, each with the beginning of its line in the changelog: names that are gone,
# and tests of that release that fail.
REMOVED_NAMES = {}
FAILING_TESTS = {}

TESTS_OF_PAGES = [
    "tests/test_pages.py::test_program_runs",
    "tests/test_pages.py::test_program_runs_on_ranks",
    "tests/test_pages.py::test_the_program_of_the_readme_learns_under_mpirun",
    "tests/test_pages.py::test_commands_are_there_with_the_options_that_pages_give_them",
    "tests/test_start_page.py",
    "tests/test_examples.py",
    "tests/test_federated_example.py",
    "tests/with_torch/test_pages_with_torch.py",
    "tests/with_torch/test_post_local_example.py",
    "tests/frameworks/test_pages_with_frameworks.py",
    "tests/frameworks/test_keras_example.py",
]


def run_in(folder, *words):
    """Runs Python with the library in this folder."""
    variables = {**os.environ, "PYTHONPATH": str(folder)}
    command = [sys.executable, *words]
    return subprocess.run(command, cwd=folder, env=variables, capture_output=True, text=True)


def shown_names(folder):
    ended = run_in(folder, Path(__file__).with_name("shown_names.py"))
    assert ended.returncode == 0, ended.stderr
    return set(ended.stdout.split())


@pytest.fixture(scope="module")
def upgraded(release, tmp_path_factory):
    """The release's pages, examples and tests, with today's library."""
    folder = tmp_path_factory.mktemp("upgraded")
    shutil.copytree(release, folder, symlinks=True, dirs_exist_ok=True)
    for package in ("localsgd", "comm"):
        shutil.rmtree(folder / package)
        (folder / package).symlink_to(ROOT / package)
    return folder


def test_the_names_that_its_pages_show_exist(release, upgraded):
    assert shown_names(release) - shown_names(upgraded) == set(REMOVED_NAMES)


@pytest.mark.limit_s(1800)
def test_its_pages_and_examples_run(upgraded):
    ended = run_in(upgraded, "-m", "pytest", "-q", "-m", "", *TESTS_OF_PAGES)
    failed = re.findall(r"^(?:FAILED|ERROR) (.+?)(?: - .*)?$", ended.stdout, re.MULTILINE)
    assert set(failed) == set(FAILING_TESTS), ended.stdout
    assert ended.returncode == bool(FAILING_TESTS), ended.stdout + ended.stderr


def test_each_break_has_its_line_in_the_changelog():
    changelog = (ROOT / "CHANGELOG.md").read_text("utf-8")
    lines = [*REMOVED_NAMES.values(), *FAILING_TESTS.values()]
    assert [line for line in lines if f"| {line}" not in changelog] == []
