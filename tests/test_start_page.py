"""The first programs in PyTorch and numpy, and the pages on numpy and checkpoints."""

from __future__ import annotations

import os
import re
import shlex
import shutil
import sys
from pathlib import Path

import numpy as np
import pytest

import localsgd
from localsgd.cli.launcher import AS_ROOT, PLACEMENT
from localsgd.cli.new_program import PROGRAM, TORCH_PROGRAM
from support.pages import ROOT, blocks, commands, program
from support.watchdog import run_program

PAGE = ROOT / "docs/numpy.md"
(PRINTED,) = (block for block in blocks(PAGE, "text") if block.startswith("step "))
HERE = {"python": [sys.executable], "localsgd": [sys.executable, "-m", "localsgd.cli"]}


def run(line: str, folder: Path) -> str:
    """What a command of the page prints."""
    name, *rest = shlex.split(line)
    ended = run_program([*HERE[name], *rest], cwd=folder)
    assert ended.returncode == 0, ended.stderr
    return ended.stdout


def saved_in(folder: Path) -> list[str]:
    return sorted(path.name for path in folder.glob("saved/step-*"))


def test_pages_and_example_show_the_programs_that_localsgd_new_writes() -> None:
    assert PROGRAM in blocks(PAGE, "python")
    assert (ROOT / "examples/minimal_torch.py").read_text() == TORCH_PROGRAM
    assert program(ROOT / "docs/pytorch.md") == TORCH_PROGRAM


def test_the_ported_program_learns_one_model_under_mpirun(tmp_path: Path) -> None:
    check = "assert comm.allgather(w1.tobytes()) == [w1.tobytes()] * 2 and averager.rounds == 64\n"
    (tmp_path / "digits.py").write_text(blocks(PAGE, "python")[0] + check)
    path = f"{Path(sys.executable).parent}:{os.environ['PATH']}"
    variables = {**os.environ, **AS_ROOT, **PLACEMENT, "PATH": path}
    ended = run_program(shlex.split(commands(PAGE)[0]), cwd=tmp_path, env=variables)
    assert ended.returncode == 0, ended.stderr
    assert float(re.search(r"accuracy: (\d\.\d\d)", ended.stdout)[1]) > 0.85


@pytest.mark.long
def test_the_commands_do_what_the_page_says(tmp_path: Path) -> None:
    (tmp_path / "train.py").write_text(PROGRAM)
    on_four = commands(PAGE)[1]
    assert run(on_four, tmp_path) == PRINTED
    for line in commands(ROOT / "docs/monitoring.md"):
        if "runs/a" in line:
            run(line, tmp_path)
    assert {"report.html", "timeline.json", "runs"} <= set(os.listdir(tmp_path))


@pytest.mark.long
def test_the_changed_program_resumes_with_the_same_bits(tmp_path: Path) -> None:
    page = ROOT / "docs/checkpoints.md"
    (tmp_path / "train.py").write_text(program(page))
    (again,) = (line for line in commands(page) if "--restarts" in line)
    assert run(again, tmp_path) == PRINTED
    assert saved_in(tmp_path) == ["step-000000100", "step-000000128"]
    assert run(again, tmp_path) == ""
    shutil.rmtree(tmp_path / "saved/step-000000128")
    assert run(again, tmp_path) == PRINTED.splitlines(keepends=True)[-1]


def test_averagers_average_after_the_steps_of_the_table() -> None:
    rows = re.findall(r"^\| `(\w+Averager\(.*\))` \| (.*) \|$", PAGE.read_text("utf-8"), re.M)

    def work(comm, code):
        averager = eval(code, dict(vars(localsgd)))
        params = localsgd.Arena({"w": np.zeros(1)})
        steps = {1.5: [], 0.5: []}
        for step in range(1, 60):
            params.flat[:] = comm.rank * (step > getattr(averager, "warmup_steps", 0))
            averager.average_parameters(params)
            steps.get(params.flat[0], []).append(step)
        return [str(of_level) for of_level in steps.values() if of_level]

    assert len(rows) == 4
    for code, text in rows:
        levels = localsgd.run_threads(4, work, code, hosts="2+2")[0]
        for steps, listed in zip(levels, re.findall(r"(?:\d+, )+", text), strict=True):
            assert steps.startswith(f"[{listed}")


@pytest.mark.long
def test_the_test_of_the_page_passes_on_two_ranks(tmp_path: Path, monkeypatch) -> None:
    monkeypatch.setenv("PATH", str(Path(sys.executable).parent), prepend=os.pathsep)
    (test,) = (block for block in blocks(PAGE, "python") if "pytest" in block)
    (tmp_path / "test_train.py").write_text(test)
    (line,) = (line for line in commands(PAGE) if "pytest" in line)
    assert run(line, tmp_path).count("1 passed") == 2
