"""Launchers that set neither PMI_RANK nor PMIX_RANK: no rank trains alone unless it should."""

from __future__ import annotations

import sys
from pathlib import Path

import pytest

from cli.jobs import run
from integration.on_hosts import interpreter
from support.watchdog import run_program

pytestmark = pytest.mark.long

HEAD = """
import os, subprocess, sys
import numpy as np
import localsgd

def say(*words):
    os.write(1, (" ".join(map(str, words)) + "\\n").encode())

def mean(value, comm=None):
    weights = np.array([value])
    localsgd.PeriodicModelAverager(period=4, comm=comm).average_parameters([weights])
    return weights.item()
"""


def by_port(python: str, program: str) -> tuple[list[str], str]:
    """The sorted output lines and the errors of two ranks that find their launcher by a port."""
    mpiexec = Path(interpreter("mpich")).with_name("mpiexec")
    launch = [mpiexec, "-pmi-port", "-hosts", "127.0.0.1", "-n", "2"]
    ended = run_program([*launch, python, "-c", HEAD + program])
    assert ended.returncode == 0, ended.stderr
    return sorted(ended.stdout.splitlines()), ended.stderr


WITH_CHILDREN = """
assert "PMI_RANK" not in os.environ
comm = localsgd.world()
say("mean", mean(10.0 * (comm.rank + 1)))
if comm.rank == 0:
    size = "import localsgd, os; os.write(1, b'{} %d\\\\n' % localsgd.world().size)"
    subprocess.run([sys.executable, "-c", size.format("child")], check=True)
    launch = [sys.executable, "-m", "localsgd.cli", "run", "-n", "2", "--"]
    subprocess.run([*launch, sys.executable, "-c", size.format("inner job")], check=True)
"""


def test_ranks_that_get_a_port_are_one_world_and_their_children_are_not_in_it():
    lines, errors = by_port(interpreter("mpich"), WITH_CHILDREN)
    assert lines == ["child 1", *["inner job 2"] * 2, *["mean 15.0"] * 2]
    assert "trains alone" not in errors


def test_ranks_that_get_a_port_are_refused_if_their_library_is_another_mpi():
    program = "try:\n    localsgd.world()\nexcept RuntimeError as error:\n    say(error)"
    lines, _ = by_port(sys.executable, program)
    assert ["would train alone: it is one of 2" in line for line in lines] == [True, True]


# No launcher is known once MPI has read these variables and they are gone.
HIDE = """
variables = {
    name: os.environ.pop(name) for name in [*os.environ] if name.startswith(("PMI", "OMPI_COMM"))
}
"""
START = "from mpi4py import MPI\nrank = MPI.COMM_WORLD.rank\n"
ALONE = "say(mean(10.0 * (rank + 1)))\nlocalsgd.world(deadline_s=100)\n"
FORK = """
if os.fork() == 0:
    localsgd.world()
    os._exit(0)
os.wait()
"""
PROGRAMS = {
    "MPI first": (START + HIDE + ALONE, []),
    "world first": (
        f"{HIDE}localsgd.world()\nos.environ.update(variables)\n{START}{HIDE}{ALONE}",
        [],
    ),
    "meant": (f"{START}{HIDE}os.environ['LOCALSGD_HOSTS'] = '1'\n{ALONE}", ["10.0", "20.0"]),
    "as advised": (
        f"{START}{HIDE}say(mean(10.0 * (rank + 1), MPI.COMM_WORLD))\n{FORK}",
        ["15.0", "15.0"],
    ),
}


@pytest.mark.parametrize("name", PROGRAMS)
def test_a_group_of_one_in_a_larger_comm_world_is_refused_unless_it_is_meant(tmp_path, name):
    program, means = PROGRAMS[name]
    script = tmp_path / "job.py"
    script.write_text(HEAD + program)
    ended = run("run", "-n", "2", str(script))
    assert sorted(ended.stdout.split()) == means, ended.stderr
    assert (ended.returncode != 0) == ("MPI.COMM_WORLD has 2 ranks" in ended.stderr) == (not means)
