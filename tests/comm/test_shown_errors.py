"""An error on one rank is shown and ends the job, whatever the program does with Python's hook."""

from __future__ import annotations

import os
from pathlib import Path

import pytest

from cli.jobs import run
from integration.on_hosts import interpreter
from localsgd.cli.launcher import AS_ROOT
from support.watchdog import run_program

pytestmark = pytest.mark.main

PROGRAM = """
import io, os, sys, threading
import localsgd
from mpi4py import MPI

def collecting(*error):
    sys.stderr = buffer = io.StringIO()
    ours(*error)
    sys.stderr = sys.__stderr__
    print(buffer.getvalue(), file=sys.stderr)

rank, ours = localsgd.world().rank, sys.excepthook
{}
if rank == 1:
    threading.Thread(target=threading.Event().wait).start()
    raise KeyError("no such " + "column")
MPI.COMM_WORLD.Barrier()
"""
HOOKS = {
    "collects like torch": "sys.excepthook = collecting",
    "replaces ours and prints nothing": "sys.excepthook = lambda *error: None",
    "only rank 0 prints": "sys.stdout = sys.stderr = open(os.devnull, 'w')",
}


@pytest.mark.long
@pytest.mark.parametrize("hook", HOOKS)
@pytest.mark.parametrize("launcher", ["openmpi", "mpich", "localsgd run"])
def test_the_error_is_shown_once_and_ends_the_job(tmp_path, launcher, hook):
    script = tmp_path / "job.py"
    script.write_text(PROGRAM.format(HOOKS[hook]))
    if launcher == "localsgd run":
        ended = run("run", "-n", "2", str(script))
    else:
        python = Path(interpreter(launcher))
        variables = {
            **os.environ,
            **AS_ROOT,
            "PRTE_MCA_rmaps_default_mapping_policy": ":OVERSUBSCRIBE",
        }
        command = [str(python.with_name("mpirun")), "-n", "2", str(python), str(script)]
        ended = run_program(command, env=variables)
    assert ended.returncode != 0
    assert ended.stderr.count("KeyError: 'no such column'") == 1, ended.stderr
