"""``make check-gpu`` and ``make bench-gpu``, tried on the simulated device."""

from __future__ import annotations

import os
import sys
from pathlib import Path

import pytest

from support.accelerator import simulated
from support.watchdog import run_program

pytestmark = simulated

TESTS = Path(__file__).parents[1]


def run(module, *options):
    variables = {**os.environ, "PYTHONPATH": str(TESTS), "ZE_AFFINITY_MASK": "99"}
    return run_program([sys.executable, "-m", module, *options], env=variables, cwd=TESTS.parent)


def table_in(ended):
    report = ended.stdout.partition("from here on.\n")[2]
    assert "the simulated device, which says nothing about real hardware" in report, ended
    return [line[2:-2].split(" | ") for line in report.splitlines() if line.startswith("| ")][1:]


@pytest.mark.parametrize("module", ["check_gpu", "benchmarks.gpu"])
def test_without_the_device_one_line_says_so(module):
    ended = run(module, "--device", "xpu")
    assert ended.returncode == 77 and ended.stdout.startswith("no GPU here: nothing was")


@pytest.mark.ci
def test_the_check_continues_after_a_failure_and_a_hang(tmp_path):
    sources = {
        "a_fails": "def test_right(): pass\ndef test_wrong(): assert False",
        "b_hangs": "import time\ndef test_forever(): time.sleep(1000)",
        "c_passes": "import os\ndef test_it(): assert os.environ['LOCALSGD_TEST_DEVICE'] == 'sim'",
    }
    for name, source in sources.items():
        (tmp_path / f"test_{name}.py").write_text(source)
    files = sorted(tmp_path.iterdir())
    ended = run("check_gpu", "--device", "sim", "--limit-s", 20, "--logs", tmp_path, *files)
    assert table_in(ended) == [
        ["a_fails", "1", "0", "1", "FAILED: test_wrong"],
        ["b_hangs", "0", "0", "1", "TIMED OUT: test_forever"],
        ["c_passes", "1", "0", "0", "passed"],
    ]
    assert ended.returncode == 1


@pytest.mark.ci
def test_the_check_runs_a_file_of_the_tests_of_devices(tmp_path):
    options = ["--pytest=-k refusal", "--logs", tmp_path, TESTS / "devices" / "test_memory.py"]
    ended = run("check_gpu", "--device", "sim", *options)
    assert (ended.returncode, table_in(ended)) == (0, [["memory", "1", "0", "0", "passed"]])


@pytest.mark.ci
def test_the_benchmark_has_a_time_for_each_row(tmp_path):
    parts = ["steps", "rounds", "wrap", "codecs", "jax"]
    ended = run("benchmarks.gpu", "--device", "sim", "--logs", tmp_path, "--parts", *parts)
    assert ended.returncode == 0, ended
    rows = table_in(ended)
    times = {row[at]: row[at + 1] for row in rows for at in (1, 3)}
    # These need torchft, or Triton and a GPU.
    missing = {"round of torchft's", "codec in 4 bits", "codec in 2 bits"}
    assert len(rows) == 10 and {name for name, ms in times.items() if ms == "-"} == missing
    said = (tmp_path / "tiny-wrap.log").read_text()
    assert "in the end with a round in 4 bits every 8 steps in the background" in said
