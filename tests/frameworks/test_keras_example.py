"""The callback for Keras starts equal, averages as a loop by hand does, and resumes."""

import os
import sys
from pathlib import Path

import pytest

from support.pages import ROOT
from support.watchdog import run_program


@pytest.mark.long
@pytest.mark.parametrize("backend", ["jax", "torch"])
def test_the_callback_equals_averaging_by_hand(tmp_path, backend):
    variables = {
        **os.environ,
        "KERAS_BACKEND": backend,
        "KERAS_HOME": str(tmp_path),
        "PYTHONPATH": str(ROOT / "examples"),
    }
    program = Path(__file__).with_name("keras_program.py")
    command = [sys.executable, "-m", "localsgd.cli", "run", "-n", "2", program, tmp_path]
    ended = run_program([*map(str, command)], env=variables, cwd=tmp_path)
    assert ended.returncode == 0 and ended.stdout.count("all agree") == 2, ended.stderr
