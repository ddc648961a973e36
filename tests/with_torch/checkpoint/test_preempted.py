"""SIGTERM to all processes of a job, as Slurm sends it, with batches from a ``DataLoader``."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from support.watchdog import JOB_S

# After step 3 it waits for the signal. Its workers are forked, and started as Python 3.14 does.
PROGRAM = """
import os, signal
import torch
from torch.utils.data import DataLoader
from localsgd import every
from localsgd.torch import Checkpoints

def train():
    total = {"sum": 0.0}
    saves = Checkpoints("saves", {"total": total}, when=every(100), preemption=every(8))
    ways = ["fork", "forkserver"]
    data = torch.ones(40)
    loaders = [DataLoader(data, num_workers=1, multiprocessing_context=way) for way in ways]
    told, wake = os.pipe()
    os.set_blocking(wake, False)
    for step, batches in enumerate(zip(*loaders), 1):
        total["sum"] += float(sum(batches))
        if step == 3:
            signal.set_wakeup_fd(wake)
            print("waits", flush=True)
            while os.read(told, 1)[0] != signal.SIGTERM:
                pass
        saves.after(step)

if __name__ == "__main__":
    train()
"""


@pytest.mark.long
def test_a_job_saves_though_the_signal_goes_to_its_loaders_too(tmp_path: Path) -> None:
    (tmp_path / "job.py").write_text(PROGRAM)
    job = subprocess.Popen(
        [sys.executable, "job.py"],
        cwd=tmp_path,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        start_new_session=True,
    )
    try:
        assert job.stdout.readline() == "waits\n"
        os.killpg(job.pid, signal.SIGTERM)
        output = job.communicate(timeout=JOB_S)[0]
    finally:
        job.kill()
        job.communicate()
    assert job.returncode == 75, output
    assert "Traceback" not in output
    assert (tmp_path / "saves" / "step-000000008").exists()
