"""Python as conda and others build it, for older systems than those on which it runs."""

from __future__ import annotations

from pathlib import Path

import pytest

from cli.jobs import run

# What such builds lack of the modules that the launcher and the ranks use.
WITHOUT = """
import os, signal
for name in ("memfd_create", "pidfd_open", "copy_file_range"):
    vars(os).pop(name, None)
vars(signal).pop("pidfd_send_signal", None)
"""
PROGRAM = """
import os
import numpy as np
from localsgd import world
comm = world()
assert not hasattr(os, "memfd_create")
buffer = comm.allocate(1000, np.float32)
buffer[...] = comm.rank
comm.allreduce(buffer, "mean")
if comm.rank == 0:
    print(comm.topology, buffer.min(), buffer.max())
"""


@pytest.mark.long
def test_ranks_of_a_host_share_memory_with_every_build_of_python(tmp_path: Path) -> None:
    (tmp_path / "sitecustomize.py").write_text(WITHOUT)
    (tmp_path / "job.py").write_text(PROGRAM)
    ended = run(
        "run", "-n", "2", str(tmp_path / "job.py"), environment={"PYTHONPATH": str(tmp_path)}
    )
    assert (ended.returncode, ended.stdout) == (0, "2 0.5 0.5\n"), ended.stderr
