"""The variables that a host gets through ssh; a program stands in for ssh, and runs them here."""

from __future__ import annotations

import json
import os
import shlex
import subprocess
import sys

import pytest

from localsgd.cli.forwarding import Forwarding
from localsgd.cli.host_watch import Agent
from support import terminal_agent
from support.watchdog import JOB_S

TOKEN = "only_a_dummy_value"
ON_TERMINAL = f"{sys.executable} -IS {terminal_agent.__file__}"
SHOW = "import json, os, sys; json.dump(dict(os.environ), open(sys.argv[1], 'w')); print('ran')"


def run_on_host(folder, variables, before=""):
    """Calls the agent as Open MPI does; returns the ended process and the host's variables."""
    agent = folder / "agent"
    agent.write_text(f'#!/bin/sh\necho Welcome\nexec {before} sh -c "$2"\n')
    agent.chmod(0o755)
    forwarding = Forwarding(str(agent))
    forwarded = forwarding.prepare("Open MPI", 5, {}, variables)
    seen = folder / "seen.json"
    command = shlex.join([sys.executable, "-IS", "-c", SHOW, str(seen)])
    words = [*forwarded.environment["PRTE_MCA_plm_ssh_agent"].split(), "-x", "host", command]
    ended = subprocess.run(words, capture_output=True, text=True, timeout=JOB_S, check=False)
    return ended, json.loads(seen.read_text()) if seen.exists() else {}


@pytest.mark.parametrize("before", ["", ON_TERMINAL], ids=["pipe", "terminal"])
def test_variables_arrive_unchanged_and_are_never_printed(tmp_path, before):
    # A terminal would cut long lines, and act on control characters.
    variables = {"HF_TOKEN": TOKEN, "LONG": "x" * 100_000, "ODD": "\x03\x04\x11\x16\r\n~.'ä\n"}
    ended, seen = run_on_host(tmp_path, variables, before)
    assert (ended.returncode, ended.stdout.split(), ended.stderr) == (0, ["Welcome", "ran"], "")
    assert variables.items() <= seen.items()


def test_an_agent_whose_own_terminal_echoes_gets_no_variable(tmp_path):
    piped = f"""{ON_TERMINAL} sh -c 'cat | "$@"' sh"""
    ended, seen = run_on_host(tmp_path, {"HF_TOKEN": TOKEN}, piped)
    assert ended.returncode != 0 and not seen
    assert "prints its input: run it without a terminal" in ended.stderr
    assert TOKEN not in ended.stdout + ended.stderr


@pytest.mark.parametrize(
    ("login", "job", "output"), [("sh", "tcsh", "ran"), ("tcsh", "sh", "tcsh -f -c")]
)
def test_the_login_shell_runs_the_command_whatever_shell_the_job_has(tmp_path, login, job, output):
    shells = {"sh": "/bin/sh", "tcsh": str(tmp_path / "tcsh")}
    (tmp_path / "tcsh").write_text('#!/bin/sh\necho tcsh "$1" "$2"\n')
    (tmp_path / "tcsh").chmod(0o755)
    ended, _ = run_on_host(tmp_path, {"SHELL": shells[job]}, f"env SHELL={shells[login]}")
    assert ended.stdout.splitlines() == ["Welcome", output]


def test_ssh_gets_no_terminal_even_if_its_options_ask_for_one():
    agent = Agent("Open MPI", {"PRTE_MCA_plm_ssh_args": "-tt -p 2222"})
    assert str(agent) == "ssh -o BatchMode=yes -tt -p 2222 -T"


def test_of_several_agents_the_first_that_exists_is_used():
    agents = f"{os.devnull}/oarsh -q : /bin/sh -e : /bin/true"
    assert str(Agent("Open MPI", {"PRTE_MCA_plm_ssh_agent": agents})) == "/bin/sh -e"
