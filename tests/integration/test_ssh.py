"""What the launcher sends through ssh, and how often it logs in; a program stands in for ssh."""

from __future__ import annotations

import json
import subprocess
import sys
from pathlib import Path

import pytest

from integration.on_hosts import RECORD_LINK, hosts_up, interpreter
from support import terminal_agent
from support.watchdog import JOB_S
from testbed.enter import AGENT, TEMPORARY

SHOW_VARIABLES = """
import json, os, socket, sys
from contextlib import suppress
from pathlib import Path
import localsgd

commands = []
for path in Path("/proc").glob("[0-9]*/cmdline"):
    with suppress(OSError):
        commands.append(path.read_text(errors="replace"))
seen = {"variables": dict(os.environ), "commands": commands}
Path(sys.argv[1], f"{socket.gethostname()}.json").write_text(json.dumps(seen))
localsgd.world().collect("sent by MPI")
"""
LOG_OUT = """
import sys, time
from pathlib import Path
import localsgd

comm = localsgd.world()
while Path(sys.argv[1], "agent.logins").read_text().count("\\n") < 3:
    time.sleep(0.05)
comm.barrier()
time.sleep(1)
Path(sys.argv[1], "agent.refuses").touch()
time.sleep(12)
comm.barrier()
print("trained")
"""
COUNTING_AGENT = f"""#!/bin/sh
echo >> "$0.logins"
[ -e "$0.refuses" ] && echo "Permission denied (publickey)." >&2 && exit 255
exec {AGENT} "$@"
"""
ON_TERMINAL = f"""#!{sys.executable} -IS
import os, shlex, sys
host, *words = sys.argv[1:]
command = [sys.executable, "-IS", {terminal_agent.__file__!r}, "sh", "-c", " ".join(words)]
os.execv({AGENT!r}, ["agent", host, shlex.join(command)])
"""
TOKEN = "hf_only_a_dummy_value"


def run_on_two_hosts(
    folder: Path,
    program: str,
    *options: str,
    agent: str = COUNTING_AGENT,
    library: str = "openmpi",
    placement: tuple[str, ...] = ("--hosts", "h0,h1"),
    **variables: str,
) -> subprocess.CompletedProcess[str]:
    """Runs a program that gets ``folder`` as its argument; the file ``link`` gets the packets."""
    (folder / "agent").write_text(agent)
    (folder / "agent").chmod(0o755)
    (folder / "job.py").write_text(program)
    for name in ("PRTE_MCA_plm_ssh_agent", "HYDRA_LAUNCHER_EXEC"):
        variables[name] = str(folder / "agent")
    python = interpreter(library)
    command = [python, "-c", RECORD_LINK, str(folder / "link")]
    command += [str(Path(python).with_name("localsgd")), "run", *placement, *options]
    command += [str(folder / "job.py"), str(folder)]
    with hosts_up([1, 1]) as hosts:
        return hosts.run_on(0, command, timeout_s=JOB_S, env={"TMPDIR": TEMPORARY, **variables})


@pytest.mark.parametrize(
    ("library", "way"),
    [(library, way) for library in ("openmpi", "mpich") for way in ("hosts", "PBS", "chosen")],
)
def test_variables_reach_other_hosts_only_inside_ssh(tmp_path, library, way):
    """The MPI libraries from PyPI find the nodes of a PBS job, but reach them by ssh."""
    (tmp_path / "nodes").write_text("h0\nh1\n")
    of_pbs = {"PBS_NODEFILE": str(tmp_path / "nodes"), "PBS_ENVIRONMENT": "PBS_BATCH"}
    of_way = {
        "hosts": {},
        "PBS": {**of_pbs, "PBS_JOBID": "7", "placement": ("-n", "2")},
        "chosen": {"PRTE_MCA_plm": "ssh", "HYDRA_LAUNCHER": "ssh"},
    }
    shared = {"HF_TOKEN": TOKEN, "ODD": "a 'b' \"c\" $d `e` \\\nä\n", "EMPTY": ""}
    of_session = {"SSH_AUTH_SOCK": "socket", "DISPLAY": ":7"}
    # Otherwise MPICH would find that the hosts share a kernel, and bypass the link.
    variables = {**shared, **of_session, **of_way[way], "UCX_TLS": "tcp,self"}
    # Otherwise Open MPI would compress what it sends, which hides the token from this test.
    variables["PMIX_MCA_pcompress_base_limit"] = str(1 << 30)
    ended = run_on_two_hosts(tmp_path, SHOW_VARIABLES, library=library, **variables)
    assert ended.returncode == 0, ended.stderr
    here, there = (json.loads((tmp_path / f"h{host}.json").read_text()) for host in (0, 1))
    assert (shared | of_session).items() <= here["variables"].items()
    assert shared.items() <= there["variables"].items()
    assert not of_session.keys() & there["variables"].keys()
    packets = (tmp_path / "link").read_bytes()
    assert b"sent by MPI" in packets
    assert TOKEN.encode() not in packets
    assert any("job.py" in command for command in there["commands"])
    assert not any(TOKEN in command for command in here["commands"] + there["commands"])


@pytest.mark.long
@pytest.mark.parametrize("library", ["openmpi", "mpich"])
def test_an_agent_that_makes_a_terminal_prints_no_variable(tmp_path, library):
    program = "import os; print(len(os.environ['HF_TOKEN']))"
    ended = run_on_two_hosts(tmp_path, program, agent=ON_TERMINAL, library=library, HF_TOKEN=TOKEN)
    assert (ended.returncode, ended.stdout.split()) == (0, [str(len(TOKEN))] * 2), ended.stderr
    assert TOKEN not in ended.stderr


@pytest.mark.long
def test_an_agent_that_drops_its_input_starts_no_rank_without_the_variables(tmp_path: Path) -> None:
    agent = f'#!/bin/sh\nexec {AGENT} "$@" < /dev/null\n'
    ended = run_on_two_hosts(tmp_path, "print('started')", "--host-deadline-s", "10", agent=agent)
    assert ended.returncode != 0
    assert "started" not in ended.stdout
    assert "must pass standard input on" in ended.stderr


@pytest.mark.long
def test_a_healthy_job_needs_no_further_login(tmp_path: Path) -> None:
    """The check, MPI and the heartbeat log in once each; a late heartbeat tries once more."""
    ended = run_on_two_hosts(tmp_path, LOG_OUT, "--host-deadline-s", "10")
    assert (ended.returncode, ended.stdout.split()) == (0, ["trained"] * 2), ended.stderr
    assert (tmp_path / "agent.logins").read_text().count("\n") <= 4
