"""Services and containers without a home folder, one for temporary files, or shared memory."""

from __future__ import annotations

import os
import pwd
import sys
import tempfile

import pytest

from cli.jobs import COMMAND, invoke
from integration.on_hosts import hosts_up
from support.watchdog import run_program


def test_a_job_has_both_where_its_user_has_none() -> None:
    """Open MPI does not start otherwise."""
    environment = {name: value for name, value in os.environ.items() if name != "HOME"}
    show = ["sh", "-c", "echo $HOME $TMPDIR"]
    ended = run_program(
        [*COMMAND, "run", "-n", "1", "--", *show], env={**environment, "TMPDIR": "/nowhere"}
    )
    home = pwd.getpwuid(os.getuid()).pw_dir
    assert (ended.returncode, ended.stdout) == (0, f"{home} /tmp\n"), ended.stderr


def test_without_any_writable_folder_one_line_says_what_to_do(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(tempfile, "tempdir", None)
    monkeypatch.setattr(tempfile, "_candidate_tempdir_list", lambda: ["/nowhere"])
    code, said = invoke("run", "-n", "1", "true")
    assert (code, said) == (
        127,
        "localsgd: there is no writeable folder for temporary files, such as /tmp; name one, as "
        "in: export TMPDIR=/dev/shm\n",
    )


@pytest.mark.parametrize("options", ["ro", "nr_inodes=1"])
def test_a_job_runs_if_no_folder_can_be_made_in_shared_memory(options):
    mount = f'mount -t tmpfs -o {options} none /dev/shm && exec "$@"'
    program = "from mpi4py import MPI; print(MPI.COMM_WORLD.allreduce(1))"
    job = [*COMMAND, "run", "-n", "2", "--", sys.executable, "-c", program]
    with hosts_up([2]) as hosts:
        ended = run_program(hosts.command_on(0, ["unshare", "-m", "sh", "-c", mount, "sh", *job]))
    # Early releases of Open MPI 5 print a null byte with their warning.
    sums = ended.stdout.replace("\0", "").split()
    assert (ended.returncode, sums) == (0, ["2", "2"]), ended.stderr
