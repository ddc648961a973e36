"""Two jobs never write to one folder or door file at the same time."""

from __future__ import annotations

import threading
from collections.abc import Callable
from pathlib import Path

import numpy as np
import pytest

from cli.jobs import invoke
from localsgd import (
    Arena,
    Checkpoints,
    Communicator,
    DecoupledDiLoCo,
    ModelAverager,
    Telemetry,
    every,
    optim,
    run_threads,
    solo,
)
from localsgd.checks import folder_lock
from localsgd.checks.folder_lock import FolderLock
from localsgd.operations.telemetry import read_runs
from localsgd.simulate import Machine


def test_a_tilde_is_the_home_folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Unless there is a folder of that name, which earlier releases have written to."""
    monkeypatch.setenv("HOME", str(tmp_path / "home"))
    monkeypatch.chdir(tmp_path)
    (tmp_path / "~/old").mkdir(parents=True)
    Checkpoints("~/new", {"x": {}}, solo(), when=every(1)).close()
    Checkpoints("~/old", {"x": {}}, solo(), when=every(1)).close()
    assert (tmp_path / "home/new").is_dir() and not (tmp_path / "home/old").exists()

    record(solo(), "~/log")
    averager = ModelAverager(every(1), solo())
    with Telemetry("~/seen", averager):
        averager.average_parameters(Arena({"x": np.zeros(1)}, solo()))
    assert len(read_runs("~/seen")) == 1
    machine = Machine((1,), (), 1, 1.0, 1)
    machine.save("~/machine.json")
    assert Machine.load("~/machine.json") == machine
    names = {"new", "log", "seen", "machine.json"}
    assert names <= {path.name for path in (tmp_path / "home").iterdir()}
    assert [path.name for path in (tmp_path / "~").iterdir()] == ["old"]


def record(comm: Communicator, folder: str | Path) -> None:
    DecoupledDiLoCo(optim.SGD(Arena({"w": np.zeros(3)}, comm), lr=0.1), 2, 1, log=folder).flush()


def watch(comm: Communicator, folder: Path) -> None:
    Telemetry(folder, DecoupledDiLoCo(optim.SGD(Arena({"w": np.zeros(3)}, comm), lr=0.1), 2, 1))


@pytest.mark.parametrize("work", [record, watch])
def test_a_folder_that_another_job_writes_to_is_refused(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, work: Callable[[Communicator, Path], None]
) -> None:
    monkeypatch.setattr(folder_lock, "_RENEWED_S", 0.01)
    other = FolderLock(tmp_path / ".in-use")
    other.take()
    folder_lock._HELD.clear()  # as in another process
    with pytest.raises(ValueError, match="another job writes to .*: process "):
        run_threads(2, work, tmp_path)
    other.release()
    run_threads(2, work, tmp_path)


def test_a_door_file_that_another_job_has_is_refused(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(folder_lock, "_RENEWED_S", 0.01)
    program, door = tmp_path / "job.py", tmp_path / "door"
    program.write_text("")
    other = FolderLock(tmp_path / "door.lock")
    other.take()
    folder_lock._HELD.clear()  # as in another process
    door.write_text("of the other job")
    code, said = invoke("run", "-n", 1, "--door", door, program)
    assert code == 127 and f"localsgd: --door {door} cannot be written: " in said
    assert door.read_text() == "of the other job"
    other.release()


def test_releasing_a_lock_ends_its_renewing_thread(tmp_path):
    earlier = set(threading.enumerate())
    lock = FolderLock(tmp_path / ".in-use")
    lock.take()
    (renewing,) = set(threading.enumerate()) - earlier
    lock.release()
    renewing.join(10)
    assert not renewing.is_alive()
