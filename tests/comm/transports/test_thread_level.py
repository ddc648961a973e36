"""MPI libraries that only one thread may call."""

from __future__ import annotations

from pathlib import Path

import pytest

from cli.jobs import run

pytestmark = pytest.mark.main

ONE_THREAD = {"MPI4PY_RC_THREAD_LEVEL": "serialized"}
PROGRAM = """
import threading
import numpy as np
from localsgd import world
comm, main = world(), threading.get_ident()
buffer, threads = comm.allocate(1000, np.float32), []
buffer[...] = comm.rank
def work(comm):
    threads.append(threading.get_ident())
    comm.allreduce(buffer, "mean")
def fail(comm):
    raise KeyError("for whoever waits")
done, failed = comm.start(work), comm.start(fail)
done.wait()
try:
    failed.wait()
except KeyError:
    assert threads == [main] and set(buffer) == {0.5}
    if comm.rank == 0:
        print("right")
"""


@pytest.mark.long
def test_rounds_run_in_the_thread_of_the_program(tmp_path: Path) -> None:
    """Between hosts, where MPI carries them."""
    (tmp_path / "job.py").write_text(PROGRAM)
    words = ("run", "-n", "2", "--layout", "1+1", str(tmp_path / "job.py"))
    ended = run(*words, environment=ONE_THREAD)
    assert (ended.returncode, ended.stdout) == (0, "right\n"), ended.stderr


@pytest.mark.long
def test_fault_tolerance_needs_threads(tmp_path: Path) -> None:
    (tmp_path / "job.py").write_text("import localsgd; localsgd.world()")
    words = ("run", "-n", "1", "--fault-tolerant", str(tmp_path / "job.py"))
    ended = run(*words, environment=ONE_THREAD)
    assert ended.returncode != 0
    assert "--fault-tolerant needs an MPI that several threads may call at once" in ended.stderr
