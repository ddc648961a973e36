"""Jobs over TCP that have more ranks than a process may open further files."""

from __future__ import annotations

import resource
import sys

import pytest

from cli.jobs import run
from support.watchdog import run_program

OVER_TCP = {
    "OMPI_MCA_pml": "ob1",
    "OMPI_MCA_btl": "self,tcp",
    "OMPI_MCA_btl_tcp_if_include": "lo",
    "LOCALSGD_DEADLINE_S": "60",
}
LIMITED = """
import os, resource
import numpy as np
from mpi4py import MPI
import localsgd

comm = MPI.COMM_WORLD
soft = len(os.listdir("/proc/self/fd")) + 12
_, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
"""
AVERAGES = """
resource.setrlimit(resource.RLIMIT_NOFILE, (soft, soft))
weights = np.full(2410, float(comm.rank))
localsgd.PeriodicModelAverager(16, comm=comm).average_parameters([weights])
assert (weights == 7.5).all()
"""
GATHERS = """
resource.setrlimit(resource.RLIMIT_NOFILE, (soft, hard))
arrays = localsgd.world().gather(np.array([float(comm.rank)]))
assert np.concatenate(arrays).tolist() == list(range(16))
"""


@pytest.mark.long
@pytest.mark.parametrize(
    "program", [AVERAGES, GATHERS], ids=["rounds under a hard limit", "gather under a soft limit"]
)
def test_16_ranks_run_if_each_may_open_12_more_files(tmp_path, program):
    script = tmp_path / "job.py"
    script.write_text(LIMITED + program)
    ended = run("run", "-n", "16", "--layout", "4+4+4+4", str(script), environment=OVER_TCP)
    assert ended.returncode == 0, ended.stderr


def test_only_a_large_job_raises_the_soft_limit_and_at_most_to_the_hard_one():
    hard = min(resource.getrlimit(resource.RLIMIT_NOFILE)[1], 4096)
    program = (
        "import resource\n"
        "from localsgd.comm.transports.tcp import allow_connections\n"
        f"resource.setrlimit(resource.RLIMIT_NOFILE, (512, {hard}))\n"
        "for ranks in (64, 100, 2, 1024):\n"
        "    allow_connections(ranks)\n"
        "    print(resource.getrlimit(resource.RLIMIT_NOFILE)[0])\n"
    )
    ended = run_program([sys.executable, "-c", program])
    assert ended.stdout.split() == ["512", "800", "800", str(hard)], ended.stderr
