"""A test that hangs is ended, after it was said where each of its ranks stood."""

from __future__ import annotations

import os
import sys
from pathlib import Path

import pytest

from support.watchdog import run_program

HANGS = """
import threading
import pytest
from support import watchdog
from localsgd import run_threads

watchdog._PAUSE_S = 0.1


def is_elsewhere():
    threading.Event().wait()


@pytest.mark.limit_s(1)
def test_hangs():
    run_threads(3, lambda comm: is_elsewhere() if comm.rank == 1 else comm.barrier())
"""


@pytest.mark.long
def test_a_test_that_hangs_says_where_its_ranks_stood(tmp_path: Path) -> None:
    """Though pytest captures what tests say, and this process ends as it stands."""
    script = tmp_path / "test_hangs.py"
    script.write_text(HANGS)
    here = Path(__file__).parent
    flags = ["-p", "conftest", "-p", "no:cacheprovider", "-c", here.parent / "pyproject.toml"]
    ended = run_program(
        [sys.executable, "-m", "pytest", *flags, script],
        env={**os.environ, "PYTHONPATH": str(here)},
        cwd=tmp_path,
    )
    said = ended.stdout + ended.stderr
    assert ended.returncode == 1, said
    *_, last = said.partition("::test_hangs was not over after 1 s:\n")
    assert last.count("is_elsewhere") == 1 and last.count("  rank ") == 3
