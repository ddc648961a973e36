"""Jobs that pass their own communicators of mpi4py start and end properly under plain mpirun."""

import pytest

from support.plain_mpirun import LIBRARIES, mpirun

WITH_MASTER = """
import sys
import numpy as np
from mpi4py import MPI

rank = MPI.COMM_WORLD.rank
workers = MPI.COMM_WORLD.Split(0 if rank else MPI.UNDEFINED)
w = np.full(1, float(rank))
if rank:
    from localsgd import PeriodicModelAverager

    averager = PeriodicModelAverager(4, comm=workers)
    averager.average_parameters(w)
    {after_training}
results = MPI.COMM_WORLD.gather(w.item())
if rank == 0:
    print(results, "localsgd" in sys.modules)
{at_the_end}
"""


@pytest.mark.parametrize(
    ("library", "after_training", "at_the_end"),
    [
        pytest.param("openmpi", "", "", marks=pytest.mark.main),
        ("mpich", "", "MPI.Finalize()"),
        ("openmpi", "workers.Free()", "MPI.Finalize()"),
        ("mpich", "rank == 1 and workers.Free()", ""),
    ],
)
def test_a_master_need_not_import_localsgd(tmp_path, library, after_training, at_the_end):
    program = WITH_MASTER.format(after_training=after_training, at_the_end=at_the_end)
    ended = mpirun(tmp_path, library, 3, program, LOCALSGD_HOSTS="2+1")
    assert ended.returncode == 0 and "Traceback" not in ended.stderr, ended.stderr
    assert "[0.0, 1.5, 1.5] False" in ended.stdout


@pytest.mark.faults
@pytest.mark.parametrize("library", LIBRARIES)
@pytest.mark.parametrize("failure", ["assert rank == 1", "sys.exit(3)"])
def test_failed_workers_end_the_master_that_waits_for_them(tmp_path, library, failure):
    program = WITH_MASTER.format(after_training=failure, at_the_end="")
    ended = mpirun(tmp_path, library, 3, program)
    assert ended.returncode != 0 and "False" not in ended.stdout


SHORT_LIVED = """
import os
import numpy as np
from mpi4py import MPI
from localsgd import HierarchicalModelAverager

for number in range(3000):
    comm = MPI.COMM_WORLD.Dup()
    w = np.full(1, 2.0 * comm.rank)
    levels = {4: 2} if number % 10 else {2: 1, 4: 2}
    HierarchicalModelAverager(levels, comm=comm).average_parameters(w)
    assert w == 1
    comm.Free()
assert len(os.listdir("/proc/self/fd")) < 200
assert open("/proc/self/maps").read().count("memfd:") < 1000
"""


@pytest.mark.long
@pytest.mark.limit_s(1000)
@pytest.mark.parametrize("library", LIBRARIES)
@pytest.mark.parametrize("hosts", ["2", "1+1"])
def test_3000_communicators_leave_nothing_behind(tmp_path, library, hosts):
    ended = mpirun(tmp_path, library, 2, SHORT_LIVED, timeout_s=900, LOCALSGD_HOSTS=hosts)
    assert ended.returncode == 0, ended.stderr


SLOW_START = """
import time
from mpi4py import MPI
from localsgd import PeriodicModelAverager
from localsgd.comm.waiting import patience

patience.DEADLINE_S = 3.0
for comm in (MPI.COMM_WORLD.Dup(), MPI.COMM_WORLD):
    comm.Barrier()
    if comm.rank == 0:
        time.sleep(6)
    PeriodicModelAverager(4, comm=comm)
"""


@pytest.mark.long
@pytest.mark.parametrize("library", LIBRARIES)
def test_the_start_has_a_deadline_only_if_the_user_sets_one(tmp_path, library):
    ended = mpirun(tmp_path, library, 2, SLOW_START, LOCALSGD_DEADLINE_S="")
    assert ended.returncode == 0, ended.stderr
    ended = mpirun(tmp_path, library, 2, SLOW_START, LOCALSGD_DEADLINE_S="1")
    assert ended.returncode != 0 and "deadline 1 s" in ended.stderr


EXITING = """
from mpi4py import MPI
from localsgd import PeriodicModelAverager

PeriodicModelAverager(4, comm=MPI.{comm})
if MPI.COMM_WORLD.rank == 1:
    raise SystemExit(3)
MPI.COMM_WORLD.Barrier()
"""


@pytest.mark.faults
@pytest.mark.parametrize("library", LIBRARIES)
@pytest.mark.parametrize("comm", ["COMM_WORLD", "COMM_WORLD.Dup()"])
def test_the_runner_of_mpi4py_aborts_the_job_after_an_exit_code(tmp_path, library, comm):
    ended = mpirun(tmp_path, library, 2, EXITING.format(comm=comm), runner=("-m", "mpi4py"))
    assert ended.returncode == 3, ended.stderr


def test_an_old_mpi4py_is_refused_with_the_remedy(tmp_path):
    (tmp_path / "mpi4py.py").write_text("__version__ = '3.1.4'")
    ended = mpirun(tmp_path, "openmpi", 1, "import localsgd; localsgd.world()")
    assert "got 3.1.4" in ended.stderr and "pip install --upgrade mpi4py" in ended.stderr


FREED = """
import numpy as np
import pytest
from mpi4py import MPI
from localsgd import PeriodicModelAverager

everyone = MPI.COMM_WORLD

def mean(comm):
    w = np.full(1, 2.0 * everyone.rank)
    PeriodicModelAverager(4, comm=comm).average_parameters(w)
    return w.item()

workers = everyone.Dup()
# A sweep with one communicator, and a copy that outlives it.
assert [mean(workers), mean(workers)] == [1, 1]
copy = workers.Dup()
workers.Free()
with pytest.raises(ValueError, match="comm was freed"):
    mean(workers)
assert mean(copy) == 1
assert mean(MPI.COMM_NULL) == 2 * everyone.rank
for _ in range(10):
    # A new communicator for each run, whose object may have the address of a freed one.
    workers = everyone.Dup()
    assert mean(workers) == 1
    workers.Free()
    del workers
    outside = everyone.Split(MPI.UNDEFINED)
    assert mean(outside) == mean(outside) == 2 * everyone.rank
"""


@pytest.mark.parametrize("library", LIBRARIES)
def test_a_freed_communicator_is_refused_but_null_and_new_ones_are_not(tmp_path, library):
    ended = mpirun(tmp_path, library, 2, FREED)
    assert ended.returncode == 0, ended.stderr
