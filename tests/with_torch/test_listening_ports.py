"""The table of ports in SECURITY.md agrees with ``ss``, on hosts that have a network."""

from __future__ import annotations

import json
import os
import re
from pathlib import Path

import pytest

from integration.on_hosts import ROOT, hosts_up, interpreter
from support.watchdog import JOB_S
from testbed.enter import AGENT, TEMPORARY

ROWS = dict(
    re.findall(r"^\| `(.*\.py)` \| ([^|;]*)[^|]*\|$", (ROOT / "SECURITY.md").read_text(), re.M)
)
# Each rank saves its process and the sockets of its host, while the others still run.
REPORT = """
import json, os, subprocess
def report(barrier):
    barrier()
    sockets = subprocess.check_output(["ss", "-ltnpH"], text=True)
    with open(f"{os.getpid()}.json", "w") as file:
        json.dump(sockets.splitlines(), file)
    barrier()
"""
TRAIN = """
import numpy as np
from localsgd import Arena, DecoupledDiLoCo, optim, world
from report import report
training = DecoupledDiLoCo(optim.SGD(Arena({"w": np.zeros(4)}, world()), lr=0.1), 4, 1)
training.flush()
report(world().barrier)
"""
DDP = """
import torch, torch.distributed as dist
from report import report
dist.init_process_group("gloo")
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(4, 4))
optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
model(torch.ones(2, 4)).sum().backward()
optimizer.step()
report(dist.barrier)
dist.destroy_process_group()
"""
OWN_GROUP = """
import torch.distributed as dist, localsgd.torch
from report import report
dist.init_process_group("gloo", init_method="localsgd://")
report(dist.barrier)
dist.destroy_process_group()
"""
SPAWNED = """
import os, torch.distributed as dist
from report import report
rank = int(os.fork() == 0)
dist.init_process_group("gloo", f"file://{os.getcwd()}/store", rank=rank, world_size=2)
report(dist.barrier)
os._exit(0) if rank else os.wait()
"""
POOL = """
from mpi4py import MPI
from mpi4py.futures import MPIPoolExecutor
from report import report
if __name__ == "__main__":
    with MPIPoolExecutor(1) as pool:
        assert pool.submit(abs, -3).result() == 3
    report(MPI.COMM_WORLD.Barrier)
"""
LATE_POOL = """
import localsgd
from report import report
if __name__ == "__main__":
    comm = localsgd.world()
    from mpi4py.futures import MPIPoolExecutor
    with MPIPoolExecutor(1) as pool:
        assert pool.submit(abs, -3).result() == 3
    report(comm.barrier)
"""
NO_SOCKET = """
import os, subprocess, localsgd
from report import report
report(localsgd.world().barrier)
assert f"pid={os.getpid()}," not in subprocess.check_output(["ss", "-ltnpH"], text=True)
"""
PROGRAMS = {"report": REPORT, "train": TRAIN, "ddp": DDP, "own": OWN_GROUP}
PROGRAMS.update(spawned=SPAWNED, pool=POOL, late_pool=LATE_POOL, no_socket=NO_SOCKET)
FULL_MEMORY = "unshare -m sh -c 'mount -t tmpfs -o size=1M tmpfs /dev/shm; TMPDIR=$PWD {}'"


def exposed(folder: Path, command: str, library: str = "openmpi") -> str:
    """Runs a command; returns the processes that other machines can reach, in the table's words."""
    for name, text in PROGRAMS.items():
        (folder / f"{name}.py").write_text(text)
    variables = {"PRTE_MCA_plm_ssh_agent": AGENT, "HYDRA_LAUNCHER_EXEC": AGENT, "TMPDIR": TEMPORARY}
    variables.update(OMPI_ALLOW_RUN_AS_ROOT="1", OMPI_ALLOW_RUN_AS_ROOT_CONFIRM="1")
    variables["PRTE_MCA_rmaps_default_mapping_policy"] = "slot:OVERSUBSCRIBE"
    variables["PATH"] = f"{Path(interpreter(library)).parent}:{os.environ['PATH']}"
    line = f"cd {folder}; unset LOCALSGD_LISTEN GLOO_SOCKET_IFNAME; {command}"
    with hosts_up([1, 1]) as hosts:
        ended = hosts.run_on(0, ["sh", "-c", line], timeout_s=2 * JOB_S, env=variables)
    assert ended.returncode == 0, ended.stderr
    reports = {path.stem: json.loads(path.read_text()) for path in folder.glob("*.json")}
    assert reports
    owners = set()
    for line in (line for report in reports.values() for line in report):
        if not re.search(r"^127\.|^\[::1\]|::ffff:127\.|%lo:", line.split()[3]):
            # MPICH's ranks inherit the socket of their launcher.
            processes = set(re.findall(r"pid=(\d+)", line))
            owners.add("the ranks" if processes <= reports.keys() else "the launcher")
    return " and ".join(sorted(owners)) or "nothing"


def test_the_table_is_found() -> None:
    assert len(ROWS) == 8


@pytest.mark.long
@pytest.mark.parametrize("command", ROWS)
def test_a_job_listens_where_the_table_says(tmp_path: Path, command: str) -> None:
    assert exposed(tmp_path, command.replace("node1,node2", "h0,h1")) == ROWS[command].strip()


@pytest.mark.long
@pytest.mark.parametrize(
    ("command", "library", "expected"),
    [
        ("localsgd run -n 2 train.py", "mpich", "the launcher"),
        ("localsgd run -n 2 python train.py", "openmpi", "the launcher"),
        ("localsgd run -n 2 own.py", "openmpi", "the launcher"),
        ("localsgd run -n 1 pool.py", "openmpi", "the launcher"),
        ("localsgd run -n 1 late_pool.py", "openmpi", "the launcher"),
        ("localsgd run -n 2 no_socket.py", "openmpi", "the launcher"),
        (FULL_MEMORY.format("localsgd run -n 2 train.py"), "openmpi", "the launcher"),
        ("localsgd wrap python spawned.py", "openmpi", "nothing"),
        ("GLOO_SOCKET_IFNAME=eth0 localsgd wrap python spawned.py", "openmpi", "the ranks"),
        (
            "OMPI_MCA_btl_tcp_if_include=eth0 localsgd run -n 2 train.py",
            "openmpi",
            "the launcher and the ranks",
        ),
    ],
)
def test_ranks_of_one_host_keep_to_loopback_unless_the_user_has_chosen(
    tmp_path: Path, command: str, library: str, expected: str
) -> None:
    assert exposed(tmp_path, command, library) == expected
