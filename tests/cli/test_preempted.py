"""Jobs that are told to stop, as by ``docker stop``, Kubernetes, ``timeout`` or a batch system."""

from __future__ import annotations

import os
import re
import signal
import subprocess
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from pathlib import Path

import pytest

from integration.on_hosts import hosts_up, interpreter
from localsgd.cli.processes import descendants
from support.watchdog import JOB_S
from testbed.enter import AGENT
from testbed.launch import settings

# Each rank has its batches read by a pool. After step 3 it waits for the signal, whoever sends it.
TRAINING = """
import multiprocessing, os, signal, sys
import numpy as np
from localsgd import Arena, Checkpoints, LocalSGD, every, optim, world

def train():
    comm = world()
    params = Arena({"w": np.zeros(3)}, comm)
    training = LocalSGD(optim.SGD(params, lr=0.1), 2)
    parts = {"params": params, "training": training}
    saves = Checkpoints("saves", parts, comm, when=every(100), preemption=every(4))
    told, wake = os.pipe()
    os.set_blocking(wake, False)
    with multiprocessing.Pool(1) as pool:
        for step in range(1, 9):
            params.grad["w"] += pool.map(float, [step])[0]
            training.step()
            if step == 3:
                signal.set_wakeup_fd(wake)
                os.write(1, b"waits\\n")
                os.read(told, 1)
            saves.after(step)

if __name__ == "__main__":
    train()
"""


# Ranks that catch the signal, and do not end.
STUBBORN = """
import os, signal, threading
from localsgd import world
signal.signal(signal.SIGTERM, lambda *_: os.write(1, b"told\\n"))
world().barrier()
os.write(1, b"waits\\n")
while True:
    signal.pause()
"""


@contextmanager
def job_of_two(
    folder: Path,
    program: str,
    *options: str,
    library: str = "openmpi",
    command_on: Callable[[list[str]], list[str]] = list,
    env: dict[str, str] | None = None,
) -> Iterator[subprocess.Popen[str]]:
    """A job whose two ranks wait for a signal."""
    (folder / "job.py").write_text(program)
    words = [interpreter(library), "-m", "localsgd.cli", "run", "-n", "2", *options, "job.py"]
    job = subprocess.Popen(
        command_on(words),
        cwd=folder,
        env={**os.environ, **(env or {})},
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
    )
    try:
        assert job.stdout is not None
        waiting = 0
        while waiting < 2:  # mpirun may print warnings
            line = job.stdout.readline()
            assert line, job.wait(JOB_S)
            waiting += line.endswith("waits\n")
        yield job
    finally:
        job.kill()
        job.communicate()


def to_launcher(job: subprocess.Popen[str]) -> None:
    """Twice, as ``timeout`` does."""
    job.terminate()
    job.terminate()


def hang_up(job: subprocess.Popen[str]) -> None:
    """As systemd ends a login session."""
    job.send_signal(signal.SIGHUP)
    job.terminate()


def to_all(_job: subprocess.Popen[str]) -> None:
    """As Slurm and systemd do."""
    for pid in descendants():
        os.kill(pid, signal.SIGTERM)


@pytest.mark.parametrize(
    ("library", "send"),
    [
        ("openmpi", to_all),
        ("mpich", to_launcher),
        ("openmpi", hang_up),
        pytest.param("openmpi", to_launcher, marks=pytest.mark.long),
    ],
)
def test_ranks_that_are_told_to_stop_save(
    tmp_path: Path, library: str, send: Callable[[subprocess.Popen[str]], None]
) -> None:
    with job_of_two(tmp_path, TRAINING, "--tag-output", library=library) as job:
        send(job)
        output = job.communicate(timeout=JOB_S)[0]
    told = r"\[(\d)\].*asked to stop \(rank 0 by SIGTERM, rank 1 by SIGTERM\): saving\n"
    assert re.findall(told, output) == ["0"], output
    assert job.returncode == 75, output
    assert (tmp_path / "saves" / "step-000000004").exists()


@pytest.mark.long
@pytest.mark.parametrize("library", ["openmpi", "mpich"])
@pytest.mark.parametrize("places", ["h0:1,h1:1", "h1:2"])
def test_ranks_on_other_hosts_save(tmp_path: Path, library: str, places: str) -> None:
    env = {**settings(library), "PRTE_MCA_plm_ssh_agent": AGENT, "HYDRA_LAUNCHER_EXEC": AGENT}
    with hosts_up([2, 2]) as hosts:
        on_first = partial(hosts.command_on, 0)
        options = {"library": library, "command_on": on_first, "env": env}
        with job_of_two(tmp_path, TRAINING, "--hosts", places, **options) as job:
            job.terminate()
            output = job.communicate(timeout=JOB_S)[0]
    assert job.returncode == 75, output
    assert (tmp_path / "saves" / "step-000000004").exists()


@pytest.mark.long
@pytest.mark.parametrize("send", [to_all, to_launcher])
def test_ranks_of_a_fault_tolerant_job_save(
    tmp_path: Path, send: Callable[[subprocess.Popen[str]], None]
) -> None:
    """Each has a parent process, which gets the signal as well."""
    with job_of_two(tmp_path, TRAINING, "--fault-tolerant") as job:
        send(job)
        output = job.communicate(timeout=JOB_S)[0]
    assert job.returncode == 75, output
    assert (tmp_path / "saves" / "step-000000004").exists()


@pytest.mark.long
def test_a_second_signal_ends_the_job_at_once(tmp_path: Path) -> None:
    with job_of_two(tmp_path, STUBBORN, "--grace-s", str(JOB_S)) as job:
        job.terminate()
        assert [job.stdout.readline() for _ in range(2)] == ["told\n"] * 2
        job.send_signal(signal.SIGINT)
        job.communicate(timeout=JOB_S / 2)
    assert job.returncode == 128 + signal.SIGTERM


@pytest.mark.long
def test_ranks_that_do_not_end_are_killed_after_the_grace_period(tmp_path: Path) -> None:
    with job_of_two(tmp_path, STUBBORN, "--grace-s", "0.1", library="mpich") as job:
        job.terminate()
        assert job.communicate(timeout=JOB_S)[0].startswith("told\ntold\n")
    assert job.returncode == 128 + signal.SIGTERM
