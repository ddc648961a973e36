"""``local_device`` gives the ranks of a machine different devices, under every launcher."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest
import torch

from accelerator import KIND
from localsgd import run_threads
from localsgd.torch import local_device
from watchdog import JOB_S

PROGRAM = """
import os, sys
import torch, torch.distributed as dist
import accelerator
import localsgd.torch as ours

device = ours.local_device()
if "TORCHELASTIC_RUN_ID" in os.environ:
    dist.init_process_group("gloo")
found = ours.world().collect([str(device), str(torch.ones(1, device=device.type).device)])
if ours.world().rank == 0:
    print(found)
if dist.is_initialized():
    dist.destroy_process_group()
"""
RUN = [sys.executable, "-m", "localsgd.cli", "run", "-n", "2"]
TORCHRUN = [sys.executable, "-m", "torch.distributed.run", "--nnodes", "1", "--nproc-per-node", "2"]


def in_turn(ranks):
    return [[f"{KIND}:{rank % torch.accelerator.device_count()}"] * 2 for rank in range(ranks)]


@pytest.mark.parametrize("hosts", ["5", "2+3"])
def test_threads_take_the_devices_in_turn(hosts):
    def body(comm):
        return [str(local_device()), str(torch.ones(1, device=KIND).device)]

    assert run_threads(5, body, hosts=hosts) == in_turn(5)


@pytest.mark.parametrize(
    ("launch", "hosts"),
    [
        (RUN, ""),
        (RUN, "1+1"),
        ([*TORCHRUN, "--rdzv-backend=c10d", "--rdzv-endpoint=127.0.0.1:0"], ""),
    ],
    ids=["MPI", "MPI with a layout", "torchrun"],
)
def test_processes_get_their_own(launch, hosts, tmp_path):
    (tmp_path / "job.py").write_text(PROGRAM)
    ended = subprocess.run(
        [*launch, str(tmp_path / "job.py")],
        env={**os.environ, "PYTHONPATH": str(Path(__file__).parents[1]), "LOCALSGD_HOSTS": hosts},
        capture_output=True,
        text=True,
        timeout=JOB_S,
    )
    assert (ended.returncode, ended.stdout.strip()) == (0, str(in_turn(2))), ended.stderr
