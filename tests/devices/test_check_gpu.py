"""``make check-gpu``, tried on the simulated device."""

from __future__ import annotations

import os
import sys
from pathlib import Path

from support.accelerator import simulated
from support.watchdog import run_program

pytestmark = simulated

SCRIPT = Path(__file__).parents[1] / "check_gpu.py"


def checked(*options, **variables):
    return run_program([sys.executable, str(SCRIPT), *options], env={**os.environ, **variables})


def test_without_the_device_one_line_says_so():
    ended = checked("--device", "xpu", ZE_AFFINITY_MASK="99")
    assert (ended.returncode, ended.stdout) == (77, "no GPU here: nothing was checked\n")


def test_it_times_each_method_and_fails_if_the_tests_do():
    """The timed job also shows that means stay on the devices under ``localsgd run``."""
    ended = checked("--device", "sim", "--", "--no-such-option")
    lines = ended.stdout.partition("from here on.\n")[2].splitlines()
    assert lines[-3:] == ["tests: FAILED", "timed job: passed", "wrap: passed"], ended
    assert "not real hardware" in lines[1] and lines[2].endswith("means go between the devices")
    assert [len(line[26:].split()) for line in lines[4:-8]] == [2, 3, 3, 3, 3]
    assert "values/s, adds" in lines[-5] and lines[-4] == "2 bits with Triton: not in use"
    assert ended.returncode == 1
