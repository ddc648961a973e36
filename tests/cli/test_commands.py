"""The command ``localsgd run``: what it starts, and how it ends."""

from __future__ import annotations

import os
import subprocess
from pathlib import Path

import pytest

from cli.jobs import COMMAND, run, script
from integration.on_hosts import interpreter
from localsgd.cli.commands import run as run_command
from support.watchdog import JOB_S, run_program


@pytest.mark.long
@pytest.mark.parametrize("ranks", [1, 4])
def test_script_runs_on_every_rank_with_its_arguments(tmp_path: Path, ranks: int) -> None:
    """More ranks than cores, too, and as root, without a word from the user."""
    body = "print(f'{world.rank} of {world.size}: {sys.argv[1:]}\\n', end='', flush=True)"
    ended = run("run", "-n", str(ranks), script(tmp_path, body), "--lr", "0.1", "-v")
    assert ended.returncode == 0, ended.stderr
    assert sorted(ended.stdout.split("\n")[:-1]) == [
        f"{rank} of {ranks}: ['--lr', '0.1', '-v']" for rank in range(ranks)
    ]


def test_a_plain_command_runs_and_shared_cores_are_reported_once() -> None:
    cores = len(os.sched_getaffinity(0))
    ended = run("run", "-n", str(cores + 1), "--", "echo", "here")
    assert ended.stdout.split() == ["here"] * (cores + 1)
    assert ended.stderr == (
        f"localsgd: {cores + 1} ranks share {cores} core{'s' if cores > 1 else ''}: they take "
        "turns, which is slower than with one core per rank; results are the same\n"
    )


def test_a_job_runs_without_standard_output_and_returns_its_exit_code() -> None:
    job = [*COMMAND, "run", "-n", "1", "--", "sh", "-c", "exit 7"]
    command = ["sh", "-c", 'exec "$@" >&-', "sh", *job]
    ended = subprocess.run(command, stderr=subprocess.PIPE, timeout=JOB_S, check=False)
    assert ended.returncode == 7, ended.stderr


def test_a_signal_that_ends_a_shell_script_is_named_as_for_a_python_program() -> None:
    ended = run("run", "-n", "1", "--", "sh", "-c", "kill -SEGV $$")
    assert (ended.returncode, ended.stderr) == (139, "localsgd: rank 0 was ended by SIGSEGV\n")


@pytest.mark.long
def test_job_that_takes_too_long_is_ended() -> None:
    ended = run("run", "-n", "1", "--timeout-s", "0.5", "--", "sleep", "1000")
    assert (ended.returncode, ended.stderr) == (124, "localsgd: ended after 0.5 s\n")


def test_options_are_taken_as_other_launchers_have_them(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("HOME", str(tmp_path))
    for option in ("-n", "-np", "--ranks"):
        context = run_command.make_context("run", [option, "4", "--telemetry=~/runs", "train.py"])
        assert context.params["ranks"] == 4
        assert context.params["telemetry"] == tmp_path / "runs"


@pytest.mark.long
def test_what_ranks_of_mpich_have_printed_is_there_when_another_fails(tmp_path: Path) -> None:
    path = tmp_path / "job.py"
    path.write_text(
        "from localsgd import world\n"
        "comm = world()\n"
        "if comm.rank == 0:\n"
        "    print('step 1')\n"
        "comm.barrier()\n"
        "if comm.rank == 1:\n"
        "    raise ValueError('bad batch')\n"
        "comm.barrier()\n"
    )
    words = ["-m", "localsgd.cli", "run", "-n", "2", str(path)]
    ended = run_program([interpreter("mpich"), *words])
    assert (ended.returncode, ended.stdout) == (1, "step 1\n"), ended.stderr
