"""``local_device`` gives the ranks of a machine different devices, under every launcher."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest
import torch

from localsgd import run_threads
from localsgd.torch import local_device
from support.accelerator import BACKEND, KIND
from support.watchdog import JOB_S

PROGRAM = """
import sys
import torch, torch.distributed as dist
from support import accelerator
import localsgd.torch as ours
from localsgd.torch.device import link_for

device = ours.local_device()
if sys.argv[1:]:
    dist.init_process_group(sys.argv[1], init_method="localsgd://")
comm = ours.world()
found = comm.collect([str(device), str(torch.ones(1, device=device.type).device)])
param = torch.nn.Parameter(torch.full((3,), 2.0 * comm.rank, device=device))
ours.average_parameters([param], None)
result = [found, param.tolist(), link_for(comm, [param]) is not None]
if comm.rank == 0:
    print(result)
if dist.is_initialized():
    dist.destroy_process_group()
"""
RUN = [sys.executable, "-m", "localsgd.cli", "run", "-n", "2"]
TORCHRUN = [sys.executable, "-m", "torch.distributed.run", "--nnodes", "1", "--nproc-per-node", "2"]
TORCHRUN += ["--rdzv-backend=c10d", "--rdzv-endpoint=127.0.0.1:0"]


def in_turn(ranks):
    return [[f"{KIND}:{rank % torch.accelerator.device_count()}"] * 2 for rank in range(ranks)]


@pytest.mark.parametrize("hosts", ["5", "2+3"])
def test_threads_take_the_devices_in_turn(hosts):
    def body(comm):
        return [str(local_device()), str(torch.ones(1, device=KIND).device)]

    assert run_threads(5, body, hosts=hosts) == in_turn(5)


@pytest.mark.parametrize(
    ("launch", "hosts", "backend"),
    [(RUN, "", []), (RUN, "1+1", [BACKEND]), (TORCHRUN, "", []), (TORCHRUN, "", ["gloo"])],
    ids=["MPI", "MPI with a layout and a group", "torchrun", "torchrun with gloo"],
)
def test_processes_get_their_own_and_average_there(launch, hosts, backend, tmp_path):
    (tmp_path / "job.py").write_text(PROGRAM)
    ended = subprocess.run(
        [*launch, str(tmp_path / "job.py"), *backend],
        env={**os.environ, "PYTHONPATH": str(Path(__file__).parents[1]), "LOCALSGD_HOSTS": hosts},
        capture_output=True,
        text=True,
        timeout=JOB_S,
    )
    is_linked = backend != ["gloo"] and torch.accelerator.device_count() > 1
    wanted = str([in_turn(2), [1.0] * 3, is_linked])
    assert (ended.returncode, ended.stdout.strip()) == (0, wanted), ended.stderr
