"""Hosts with other users and files than the first one, and the choice of their network."""

from __future__ import annotations

from pathlib import Path

import pytest

from integration.on_hosts import hosts_up, interpreter
from support.watchdog import JOB_S
from testbed.enter import AGENT, TEMPORARY

pytestmark = pytest.mark.long

SHOW = """
import os, socket
print(socket.gethostname(), *(os.environ.get(name) for name in {!r}))
"""


def launch(hosts, folder, *words, library="openmpi", login="", **variables):
    """Runs the command on h0; ``login`` is what the shell of the other host does first."""
    agent = folder / "agent"
    agent.write_text(
        '#!/bin/sh\nwhile [ "${1#-}" != "$1" ]; do shift; done\n'
        f'host=$1; shift; exec {AGENT} $host "{login}" "$@"\n'
    )
    agent.chmod(0o755)
    variables.update(PRTE_MCA_plm_ssh_agent=str(agent), HYDRA_LAUNCHER_EXEC=str(agent))
    launcher = str(Path(interpreter(library)).with_name("localsgd"))
    return hosts.run_on(
        0, [launcher, *words], timeout_s=JOB_S, env={**variables, "TMPDIR": TEMPORARY}
    )


@pytest.mark.parametrize(
    ("library", "of_mpi"),
    [("openmpi", "OMPI_MCA_btl_tcp_if_include"), ("mpich", "UCX_NET_DEVICES")],
)
def test_a_host_keeps_its_login_and_gets_the_network_unless_the_user_has_chosen(
    tmp_path, monkeypatch, library, of_mpi
):
    monkeypatch.delenv("LOCALSGD_LISTEN", raising=False)
    names = ["USER", "HOME", "LOCALSGD_LISTEN", of_mpi, "NCCL_SOCKET_IFNAME", "GLOO_SOCKET_IFNAME"]
    # Outside of a VPN, NCCL may use InfiniBand.
    names.append("NCCL_NET")
    (tmp_path / "show.py").write_text(SHOW.format(names))
    with hosts_up([1, 1]) as hosts:
        ended = launch(
            hosts,
            tmp_path,
            *("run", "--hosts", "h0,h1", str(tmp_path / "show.py")),
            library=library,
            login="echo Welcome >&2; export HOME=/dev/shm USER=second;",
            USER="first",
            HOME=str(tmp_path),
            GLOO_SOCKET_IFNAME="mine",
        )
    assert sorted(ended.stdout.splitlines()) == [
        f"h0 first {tmp_path} 10.77.0.1 eth0 =eth0 mine None",
        "h1 second /dev/shm 10.77.0.2 eth0 =eth0 mine None",
    ], ended.stderr


def test_files_that_are_missing_or_differ_on_another_host_are_named(tmp_path, monkeypatch):
    (work := tmp_path / "work").mkdir()
    (work / "train.py").write_text("print('new')")
    monkeypatch.chdir(work)
    run, environment = (
        ("run", "--hosts", "h0,h1", "train.py"),
        Path(interpreter("openmpi")).parents[1],
    )
    with hosts_up([1, 1]) as hosts:

        def on_second(line):
            hosts.run_on(1, ["sh", "-c", line], timeout_s=JOB_S).check_returncode()

        on_second(f"mount -t tmpfs tmpfs {work}")
        missing = launch(hosts, tmp_path, *run)
        on_second(f"echo \"print('old')\" > {work}/train.py")
        stale = launch(hosts, tmp_path, *run)
        on_second(f"mount -t tmpfs tmpfs {environment}")
        no_python = launch(hosts, tmp_path, *run)
    assert (missing.returncode, missing.stdout) == (127, "")
    assert missing.stderr.startswith(f"localsgd: h1 has no {work}/train.py: copy the program")
    assert sorted(stale.stdout.split()) == ["new", "old"]
    assert "train.py on h1 differs from the one here" in stale.stderr
    assert no_python.returncode == 127
    assert no_python.stderr.startswith(f"localsgd: h1 has no {environment}/bin/python")


def test_rank_0_on_another_host_reads_its_input_to_the_end(tmp_path):
    (tmp_path / "count.py").write_text("import sys; print(len(sys.stdin.buffer.read()))")
    launcher = Path(interpreter("openmpi")).with_name("localsgd")
    line = f"head -c 200001 /dev/zero | {launcher} run --hosts h1,h0 {tmp_path}/count.py"
    variables = {"PRTE_MCA_plm_ssh_agent": AGENT, "TMPDIR": TEMPORARY}
    with hosts_up([1, 1]) as hosts:
        ended = hosts.run_on(0, ["sh", "-c", line], timeout_s=JOB_S, env=variables)
    assert sorted(ended.stdout.split()) == ["0", "200001"], ended.stderr
