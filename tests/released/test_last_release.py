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
REMOVED_NAMES = {
    "localsgd.world(reduction=)": "pass `reduction=` to `world()`",
    "localsgd.comm.world(reduction=)": "pass `reduction=` to `world()`",
    "localsgd.torch.ModelAverager.comm": "read `comm` in a subclass",
}
# Members of the averagers that only count as shown because the pages use these words otherwise.
AVERAGER_MEMBER = re.compile(
    r"(Averager|Gossip)\.(engine|guard|participation|uneven)$"
    r"|torch\.(Periodic|Hierarchical)ModelAverager\."
    r"(arenas|attach|averager|leave|mean|progress|resume)\b"
    r"|DecoupledAverager\.(arenas|_begin)\b|PushSumAverager\._moved\b"
)
MEMBERS_LINE = "use or override a member of an averager"
MOVED_MODULES = {
    "localsgd.checkpoint": "localsgd.operations.checkpoint",
    "localsgd.telemetry": "localsgd.operations.telemetry",
}
MOVED_LINE = "import from `localsgd.checkpoint` or `localsgd.telemetry`"
FAILING_TESTS = {
    "tests/test_examples.py::test_the_demo_reaches_about_the_synchronous_loss_much_sooner": (
        "rely on `wrap`, `AutoSGD` or `attach` to take local steps"
    ),
}

TESTS_OF_PAGES = [
    "tests/test_pages.py::test_program_runs",
    "tests/test_pages.py::test_program_runs_on_ranks",
    "tests/test_pages.py::test_the_program_of_the_readme_learns_under_mpirun",
    "tests/test_pages.py::test_commands_are_there_with_the_options_that_pages_give_them",
    "tests/test_start_page.py",
    "tests/test_examples.py",
    "tests/with_torch/test_pages_with_torch.py",
    "tests/frameworks/test_pages_with_frameworks.py",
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
    # The release's tests would also run its copies of still older programs.
    ignored = shutil.ignore_patterns("programs")
    shutil.copytree(release, folder, symlinks=True, ignore=ignored, dirs_exist_ok=True)
    for package in ("localsgd", "comm"):
        shutil.rmtree(folder / package)
        (folder / package).symlink_to(ROOT / package)
    (folder / "mkdocs.yml").write_text(with_new_modules((release / "mkdocs.yml").read_text()))
    return folder


def with_new_modules(text):
    for former, module in MOVED_MODULES.items():
        text = text.replace(f"{former}.", f"{module}.")
    return text


def test_the_names_that_its_pages_show_exist(release, upgraded):
    names = set(map(with_new_modules, shown_names(release)))
    missing = names - shown_names(upgraded)
    assert {name for name in missing if not AVERAGER_MEMBER.search(name)} == set(REMOVED_NAMES)


@pytest.mark.limit_s(1800)
def test_its_pages_and_examples_run(upgraded):
    ended = run_in(upgraded, "-m", "pytest", "-q", "-m", "", *TESTS_OF_PAGES)
    failed = re.findall(r"^(?:FAILED|ERROR) (.+?)(?: - .*)?$", ended.stdout, re.MULTILINE)
    assert set(failed) == set(FAILING_TESTS), ended.stdout
    assert ended.returncode == bool(FAILING_TESTS), ended.stdout + ended.stderr


def test_each_break_has_its_line_in_the_changelog():
    changelog = (ROOT / "CHANGELOG.md").read_text("utf-8")
    lines = [*REMOVED_NAMES.values(), MOVED_LINE, MEMBERS_LINE, *FAILING_TESTS.values()]
    assert [line for line in lines if f"| {line}" not in changelog] == []
