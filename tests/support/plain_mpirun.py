"""Runs a program under the mpiexec of either MPI library, without ``localsgd run``."""

import os
from pathlib import Path

from integration.on_hosts import interpreter
from localsgd.cli.launcher import AS_ROOT, PLACEMENT
from support.watchdog import JOB_S, run_program

LIBRARIES = ["openmpi", "mpich"]


def mpirun(tmp_path, library, ranks, program, timeout_s=JOB_S, runner=(), **variables):
    python = Path(interpreter(library))
    (tmp_path / "job.py").write_text(program)
    command = [python.with_name("mpiexec"), "-n", ranks, python, *runner, "job.py"]
    return run_program(
        command, cwd=tmp_path, timeout=timeout_s, env=os.environ | AS_ROOT | PLACEMENT | variables
    )
