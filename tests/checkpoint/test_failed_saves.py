"""A save that fails costs only that save, and a full disk never costs the newest checkpoint."""

from __future__ import annotations

import errno
import os
import subprocess
import sys
from pathlib import Path

import numpy as np
import pytest

from checkpoint.saving import Saving, names
from localsgd import Arena, CheckpointError, Checkpoints, DecoupledDiLoCo, every, optim, run_threads
from localsgd.operations.checkpoint import folder
from support.watchdog import run_program

pytestmark = pytest.mark.main


@pytest.fixture
def failing(monkeypatch):
    """A list of steps; each entry fails one write of rank 1's file."""
    steps = []
    write = folder.write

    def failing_write(path, value, arrays):
        step = int(path.parent.name.split("-")[2])
        if step in steps and path.name.startswith("rank-00001"):
            steps.remove(step)
            raise OSError(errno.EIO, os.strerror(errno.EIO))
        return write(path, value, arrays)

    monkeypatch.setattr(folder, "write", failing_write)
    return steps


def test_a_failure_is_logged_and_the_next_saves_are_tried(tmp_path, failing, caplog):
    failing += [2, 4]

    def work(comm):
        with Saving(tmp_path, comm, keep=9).saves as saves:
            for step in range(1, 6):
                saves.after(step)

    run_threads(2, work)
    assert names(tmp_path) == ["1", "3", "5"]
    assert [record.message[:24] for record in caplog.records] == [
        "the checkpoint of step 2",
        "the checkpoint of step 4",
    ]


def test_asynchronous_training_continues_after_a_failed_save(tmp_path, failing):
    failing += [2]

    def work(comm):
        params = Arena({"a": np.zeros(2), "b": np.zeros(2)}, comm)
        training = DecoupledDiLoCo(optim.SGD(params, lr=0.1), 4, 2, staleness=10**9)
        with training, Checkpoints(tmp_path, {"t": training}, comm, when=every(99)) as saves:
            for step in range(1, 4):
                training.step()
                saves.save(step)

    run_threads(2, work)
    assert names(tmp_path) == ["1", "3"]


def test_the_second_failure_in_a_row_raises_at_once_on_all_ranks(tmp_path, failing):
    failing += [2, 3]

    def work(comm):
        with Saving(tmp_path, comm).saves as saves:
            saves.after(1)
            saves.after(2)
            with pytest.raises(CheckpointError, match="step 3 could not be written.*rank 1"):
                saves.after(3)

    run_threads(2, work)
    assert names(tmp_path) == ["1"]


@pytest.mark.parametrize(("failures", "saved"), [(1, ["1", "2"]), (2, ["1"])])
def test_the_end_tries_the_last_save_once_more(tmp_path, failing, failures, saved):
    failing += [2] * failures

    def work(comm):
        saves = Saving(tmp_path, comm).saves
        saves.after(1)
        saves.after(2)
        try:
            saves.close()
        except CheckpointError:
            return True
        return False

    assert run_threads(2, work) == [failures == 2] * 2
    assert names(tmp_path) == saved


ON_SMALL_DISKS = """
import os, signal, subprocess, sys
from contextlib import suppress
from pathlib import Path
import numpy as np
from localsgd import CheckpointError, Checkpoints, every, run_threads

def mount(name, kilobytes):
    os.mkdir(name)
    subprocess.run(["mount", "-t", "tmpfs", "-o", f"size={kilobytes}k", "tmpfs", name], check=True)

def fill(path):
    with suppress(OSError), open(path, "ab", buffering=0) as file:
        while True:
            file.write(bytes(4096))

def steps(disk):
    return [int(path.name[5:]) for path in sorted(Path(disk, "run").glob("step-*"))]

def saves_on(disk, comm=None, **how):
    # A file has 100 kB.
    parts = {"state": {"w": np.zeros(12_500)}}
    return Checkpoints(f"{disk}/run", parts, comm, **{"when": every(1), **how})
"""


def run_on_small_disks(folder: Path, program: str) -> subprocess.CompletedProcess[str]:
    """Runs a program in a mount namespace, whose disks go away with it."""
    namespace = ["unshare", "--user", "--map-root-user", "--mount"]
    if subprocess.run([*namespace, "true"], check=False).returncode:
        pytest.skip("needs user namespaces")
    text = f"import os; os.chdir({str(folder)!r})\n{ON_SMALL_DISKS}{program}"
    return run_program([*namespace, sys.executable, "-c", text])


def test_a_full_disk_loses_leftovers_and_the_older_checkpoint_but_never_the_newest(tmp_path):
    program = """
mount("two", 270)
with saves_on("two") as saves:
    for step in range(1, 6):
        saves.after(step)
print(steps("two"))

mount("one", 170)
with suppress(CheckpointError), saves_on("one", keep=1) as saves:
    saves.after(1)
    saves.after(2)
print(steps("one"))

mount("killed", 270)
with saves_on("killed") as saves:
    saves.after(1)
os.mkdir("killed/run/.unfinished-step-000000002-0")
fill("killed/run/.unfinished-step-000000002-0/rank-00000.safetensors")
with saves_on("killed") as saves:
    saves.after(saves.load() + 1)
print(steps("killed"))

fill("two/log")
with saves_on("two") as saves:
    saves.after(saves.load() + 1)
print(steps("two"))
"""
    ended = run_on_small_disks(tmp_path, program)
    assert ended.stdout.splitlines() == ["[4, 5]", "[1]", "[1, 2]", "[5, 6]"], ended.stderr


def test_a_full_disk_keeps_the_newest_checkpoint_that_is_complete_on_all_disks(tmp_path):
    program = """
def work(comm, name, loses_file):
    with suppress(CheckpointError), saves_on(f"{name}{comm.rank}", comm) as saves:
        saves.save(1)
        saves.save(2)
        saves.wait()
        if loses_file and comm.rank == 1:
            os.remove(f"{name}1/run/step-000000002/rank-00001.safetensors")
        comm.barrier()
        saves.save(3)

for name, loses_file in (("a", False), ("b", True)):
    mount(f"{name}0", 270)
    mount(f"{name}1", 1000)
    run_threads(2, work, name, loses_file, hosts="1+1")
    print(steps(f"{name}0"), steps(f"{name}1"))
"""
    ended = run_on_small_disks(tmp_path, program)
    assert ended.stdout.splitlines() == ["[2, 3] [2, 3]", "[1, 2] [1, 2]"], ended.stderr


def test_a_job_saves_at_its_preemption_after_a_failed_save(tmp_path):
    program = """
import logging, threading
failed = threading.Event()
logging.getLogger("localsgd").addFilter(lambda record: failed.set() or True)
mount("disk", 500)
saves = saves_on("disk", when=every(2), preemption=every(5))
saves.save(2)
saves.wait()
fill("disk/other")
saves.after(4)
failed.wait()
os.remove("disk/other")
os.kill(os.getpid(), signal.SIGTERM)
try:
    saves.after(5)
finally:
    print(steps("disk"))
"""
    ended = run_on_small_disks(tmp_path, program)
    assert (ended.returncode, ended.stdout) == (75, "[2, 5]\n"), ended.stderr
