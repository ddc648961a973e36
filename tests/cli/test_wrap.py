"""``localsgd wrap`` as a command; ``tests/wrap/`` tests what it does to DDP."""

from __future__ import annotations

import json
import os
import signal
import subprocess
import sys
from pathlib import Path

import click
import pytest
from click.testing import CliRunner

import localsgd
from cli.jobs import COMMAND, invoke, run
from cli.test_python_builds import WITHOUT
from localsgd.cli.wrapping import OPTIONS, settings_in

pytestmark = [pytest.mark.main, pytest.mark.ci]

# What the command's start needs of torch, in an environment that has none.
TORCH = """
from types import SimpleNamespace as Names
__version__ = "{version}"
class Wrapper:
    def __setstate__(self, state): pass
nn, optim = Names(parallel=Names(DistributedDataParallel=Wrapper)), Names(Optimizer=Wrapper)
autograd, distributed = Names(backward=print), Names(is_available=lambda: True)
"""


def test_the_command_takes_the_place_of_the_process_with_its_signals_and_exit_code():
    line = "echo $$ $LOCALSGD_WRAP; grep SigIgn /proc/$$/status; read line; exit 7"
    words = [*COMMAND, "wrap", "--waiting", "0.2", "--settings", "{}", "sh", "-c", line]
    with subprocess.Popen(words, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as job:
        first, second = job.communicate("go\n")[0].splitlines()
    process, options = first.split(" ", 1)
    assert (int(process), job.returncode) == (job.pid, 7)
    assert json.loads(options) == {"settings": {}, "waiting": 0.2}
    assert not int(second.split()[1], 16) & 1 << (signal.SIGPIPE - 1)


def test_a_python_without_torch_imports_nothing_more_and_runs_its_own_sitecustomize(tmp_path):
    (tmp_path / "sitecustomize.py").write_text("own = True")
    program = "import sys, sitecustomize; print(sitecustomize.own, sorted(sys.modules))"
    python, variables = [sys.executable, "-c", program], {"PYTHONPATH": str(tmp_path)}
    plain = subprocess.check_output(python, env={**os.environ, **variables}, text=True)
    wrapped = run("wrap", *python, environment=variables)
    assert (wrapped.stdout, wrapped.stderr) == (plain, "") and plain.startswith("True")


@pytest.mark.parametrize(
    ("version", "is_installed", "reason"),
    [
        ("2.8.0+cu128", True, "it has torch 2.8.0+cu128: install torch 2.9 or later"),
        ("2.13.0", False, "has no localsgd, or an older one: install localsgd with that Python's"),
    ],
)
def test_a_python_that_cannot_be_wrapped_says_so_when_it_imports_torch(
    tmp_path, version, is_installed, reason
):
    (tmp_path / "torch.py").write_text(TORCH.format(version=version))
    python = Path(sys.executable)
    if not is_installed:
        subprocess.run([python, "-m", "venv", "--without-pip", tmp_path / "other"], check=True)
        python = tmp_path / "other/bin/python"
    (tmp_path / "train.py").write_text("import torch")
    ended = run("wrap", str(python), str(tmp_path / "train.py"))
    assert ended.returncode == 0 and reason in ended.stderr, ended.stderr


@pytest.mark.parametrize("startup", ["", WITHOUT], ids=["this python", "as conda builds it"])
def test_a_process_that_loads_torch_without_pythonpath_is_named(tmp_path, monkeypatch, startup):
    """It maps a file with the name of torch's library, and ends when its input does."""
    (tmp_path / "sitecustomize.py").write_text(startup)
    monkeypatch.setenv("PYTHONPATH", str(tmp_path))
    (library := tmp_path / "libtorch_python.so").write_text("values")
    program = f"import mmap, sys; f = open({str(library)!r}, 'r+'); m = mmap.mmap(f.fileno(), 0)"
    line = ["sh", "-c", 'PYTHONPATH=src "$0" -c "$1"', sys.executable, f"{program}; input()"]
    pipes = {"stdin": subprocess.PIPE, "stderr": subprocess.PIPE, "text": True}
    with subprocess.Popen([*COMMAND, "wrap", *line], **pipes) as job:
        said = job.stderr.readline()
        job.communicate("\n")
    assert "is not wrapped, since it has lost PYTHONPATH: add to that variable" in said


def test_an_srun_that_drops_the_variables_is_named(tmp_path):
    """A script stands in for it, and ends when its input does."""
    (srun := tmp_path / "srun").write_text("#!/bin/sh\nread line\n")
    srun.chmod(0o755)
    pipes = {"stdin": subprocess.PIPE, "stderr": subprocess.PIPE, "text": True}
    with subprocess.Popen([*COMMAND, "wrap", srun, "--export=PATH,HOME", "x"], **pipes) as job:
        said = job.stderr.readline()
        job.communicate("\n")
    assert "not wrapped, since --export=PATH,HOME drops our variables: begin that list" in said


@pytest.mark.long
def test_run_uses_all_restarts_for_a_program_whose_checkpoints_it_cannot_see():
    ended = run("run", "-n", "1", "--wrap", "--restarts", "2", "sh", "-c", "echo started; exit 3")
    assert ended.stdout.count("started") == 3 and "all 2 restarts are used" in ended.stderr


def test_the_line_of_autosgd_is_read_as_its_settings():
    settings = {8: {"period": 10, "bits": 1, "outer_momentum": 0.646, "direct": True}, 90: {}}
    text = "{8: dict(period=10, bits=1, outer_momentum=0.646, direct=True), 90: dict()}"
    assert (
        settings_in(text)
        == settings_in(f" {settings}")
        == settings_in(json.dumps(settings))
        == settings
    )
    assert str(localsgd.tuning.Setting(**settings[8])) in text


@pytest.mark.parametrize(
    ("words", "message"),
    [
        (["wrap"], "say what to run"),
        (["wrap", "train.py"], "train.py: no such program; give the whole command"),
        (["wrap", "A=1", "python"], "set variables first, as in: A=1 localsgd wrap"),
        (["wrap", "--settings", "{0: dict(period=exit(3))}", "true"], "must be a dict of settings"),
        (["wrap", "--settings", "{**{}}", "true"], "must be a dict of settings"),
        (["wrap", "--settings", "\u201c{}\u201d", "true"], "invalid character"),
        (["wrap", "--settings", "[", "true"], "must be a dict of settings"),
        (["wrap", "--settings", "{0: 8}", "true"], "a setting must be a dict with keys"),
        (["wrap", "--settings", "{-1: {}}", "true"], "every step must be at least 0"),
        (["wrap", "--settings", "{0: dict(period=8, bits=3)}", "true"], "bits must be 8, 4, 2, 1"),
        (["wrap", "--waiting", "1", "true"], "'--waiting': it must be"),
        (["run", "-n", 2, "--settings", "{}", "true"], "must come with --wrap"),
        (["run", "-n", 2, "--wrap", "--fault-tolerant", "true"], "use --restarts instead"),
        (["run", "-n", 2, "--wrap", "--ports", "50000-50099", "true"], "cannot keep to --ports"),
    ],
)
def test_wrong_usage_is_refused_in_one_line(words, message):
    code, said = invoke(*words)
    assert code in (2, 127) and message in said and said.count("\n") == 1, said


@pytest.mark.parametrize(
    ("text", "cause"),
    [
        ("{8: dict(period=16), 8: dict(bits=4)}", "got 8 twice"),
        ("{8: {}, '8': {}}", "got 8 twice"),
        ("{8: dict(period=16, period=4)}", "got 'period' twice"),
        ("dict(period=16)", "put the step"),
        pytest.param("{0: dict(period=8, lr_factor=" + "9" * 400 + ")}", "finite", id="huge"),
        pytest.param("{0: dict(x='" + "a" * 100_000 + "')}", "with keys of", id="long"),
    ],
)
def test_mistyped_settings_get_a_short_error(text, cause):
    result = CliRunner().invoke(click.Command("wrap", params=[*OPTIONS]), ["--settings", text])
    assert result.exit_code == 2
    assert cause in result.output and len(result.output) < 1000
