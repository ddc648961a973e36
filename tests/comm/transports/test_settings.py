"""What is set before MPI starts, where a launcher knows nothing of this library."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest

from localsgd.cli.launcher import find_mpirun
from localsgd.comm import solo, world
from localsgd.comm.transports.settings import (
    OPEN_MPI,
    set_defaults,
    settings_in_files,
    spread_messages,
)
from support.watchdog import JOB_S, run_program

pytestmark = pytest.mark.main

PROGRAM = """
import json, os, localsgd
world = localsgd.world()
if world.rank == 0:
    print(json.dumps({name: os.environ.get(name) for name in %r}))
"""


@pytest.mark.long
def test_plain_mpirun_gets_them_too_but_for_a_variable_of_the_user(tmp_path: Path) -> None:
    job = find_mpirun().job([sys.executable, "-c", PROGRAM % list(OPEN_MPI)], 2)
    environment = {k: v for k, v in job.environment.items() if k not in OPEN_MPI}
    own = {"OMPI_MCA_btl_tcp_eager_limit": "65536"}
    ended = run_program(job.command, env={**environment, "HOME": str(tmp_path), **own})
    assert ended.returncode == 0, ended.stderr
    assert json.loads(ended.stdout) == {**OPEN_MPI, **own}


def test_a_file_may_be_in_any_encoding(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / ".openmpi").mkdir()
    file = tmp_path / ".openmpi" / "mca-params.conf"
    file.write_bytes("# für uns\nbtl = self,sm,tcp\n".encode("latin-1"))
    monkeypatch.setenv("HOME", str(tmp_path))
    assert "OMPI_MCA_btl" in settings_in_files(tmp_path / "bin" / "mpirun")


def test_a_deadline_that_is_no_number_is_named(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("LOCALSGD_DEADLINE_S", "a minute")
    with pytest.raises(ValueError, match="LOCALSGD_DEADLINE_S must be seconds above 0, got 'a m"):
        solo()


def test_empty_variables_are_as_none(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("LOCALSGD_DEADLINE_S", "")
    monkeypatch.setenv("LOCALSGD_HOSTS", "")
    assert world().size == 1


@pytest.mark.long
def test_a_file_of_the_user_stands(tmp_path: Path) -> None:
    """Where no mpirun has told the ranks of it, as under srun."""
    (tmp_path / ".openmpi").mkdir()
    (tmp_path / ".openmpi" / "mca-params.conf").write_text("# mine\nbtl = self,sm,tcp\n")
    program = "import json, os, localsgd.comm.transports.mpi; print(json.dumps(dict(os.environ)))"
    ended = subprocess.run(
        [sys.executable, "-c", program],
        capture_output=True,
        text=True,
        timeout=JOB_S,
        check=True,
        # A process of its own leaves its segment behind, whoever starts it.
        env={"HOME": str(tmp_path), "OMPI_MCA_btl_sm_backing_directory": str(tmp_path)},
    )
    found: dict[str, str] = json.loads(ended.stdout)
    assert "OMPI_MCA_btl" not in found
    assert found["OMPI_MCA_osc"] == "^ucx"


@pytest.mark.parametrize("given", ["4", "0", "many"])
def test_a_number_of_connections_that_would_not_be_used_is_refused(given, monkeypatch):
    monkeypatch.setattr(os, "environ", {"LOCALSGD_TCP_CONNECTIONS": given})
    with pytest.raises(ValueError, match=f"must be an odd number from 1 to 31, got '{given}'"):
        spread_messages()


def test_a_program_keeps_one_tcp_connection(monkeypatch, tmp_path):
    monkeypatch.setattr(os, "environ", {"HOME": str(tmp_path)})
    monkeypatch.delitem(sys.modules, "mpi4py.MPI", raising=False)
    set_defaults()
    assert "OMPI_MCA_osc" in os.environ and "OMPI_MCA_btl_tcp_links" not in os.environ
