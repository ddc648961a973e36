"""``test_any_size.py`` passes on ranks that mpirun, and that torchrun, has started."""

from __future__ import annotations

import os
import sys
from pathlib import Path

import pytest

from integration.on_hosts import interpreter
from support.watchdog import run_program

pytestmark = pytest.mark.long

BODIES = Path(__file__).with_name("test_any_size.py")


def passes(launch: list[str], ranks: int, **env: str) -> None:
    words = [*launch, "-m", "pytest", "-q", "-x", "-p", "no:cacheprovider", str(BODIES)]
    ended = run_program(
        words,
        cwd=BODIES.parents[2],
        env={**os.environ, "OMP_NUM_THREADS": "1", "LOCALSGD_TEST_RANKS": str(ranks), **env},
    )
    assert ended.returncode == 0, ended.stdout + ended.stderr


@pytest.mark.parametrize("hosts", ["2+1", "4"])
def test_under_mpirun(hosts: str) -> None:
    ranks = sum(map(int, hosts.split("+")))
    launch = [sys.executable, "-m", "localsgd.cli", "run", "-n", str(ranks), "--", sys.executable]
    passes(launch, ranks, LOCALSGD_HOSTS=hosts)


TORCHRUN = [sys.executable, "-m", "torch.distributed.run", "--standalone", "--nproc-per-node"]


def test_under_torchrun() -> None:
    passes([*TORCHRUN, "3"], 3, LOCALSGD_HOSTS="2+1")


def test_under_torchrun_that_a_launcher_of_mpi_has_started() -> None:
    """``srun torchrun``: the variables are those of the process of torchrun itself."""
    passes([*TORCHRUN, "2"], 2, PMIX_RANK="0", PMI_RANK="0", PMI_SIZE="1")


OWN_GROUP = """
import os, sys
import torch.distributed as dist
import localsgd.torch

rank = int(os.environ["PMI_ID"])
dist.init_process_group("gloo", init_method=sys.argv[1], rank=rank, world_size=2)
assert localsgd.torch.world().collect(rank) == [0, 1]
assert "mpi4py.MPI" not in sys.modules
"""


def test_a_group_of_torch_needs_no_mpi_under_a_launcher_that_gives_a_port(tmp_path: Path) -> None:
    mpiexec = Path(interpreter("mpich")).with_name("mpiexec")
    launch = [mpiexec, "-pmi-port", "-hosts", "127.0.0.1", "-n", "2"]
    ended = run_program(
        [*launch, sys.executable, "-c", OWN_GROUP, (tmp_path / "store").as_uri()],
        env={**os.environ, "GLOO_SOCKET_IFNAME": "lo"},
    )
    assert ended.returncode == 0, ended.stdout + ended.stderr
