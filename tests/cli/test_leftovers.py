"""Nothing of a job stays behind in shared memory, however it ends."""

from __future__ import annotations

import mmap
import os
import signal
import socket
from pathlib import Path

import pytest

from cli.jobs import run, script, waiting_job
from localsgd.cli.processes import Leftovers
from support.watchdog import JOB_S


@pytest.mark.long
def test_killed_command_leaves_no_process_and_no_file(tmp_path: Path) -> None:
    """Even if its ranks ignore SIGTERM, which they are sent."""
    ignore = "import signal; signal.signal(signal.SIGTERM, signal.SIG_IGN)\n"
    with waiting_job(tmp_path, ignore) as job:
        job.launcher.kill()
        assert job.all_end()
        assert job.files_left() == []


def test_killed_mpirun_leaves_no_process_and_no_file(tmp_path: Path) -> None:
    """Open MPI's ranks would run on, and the session folder and the segments of both stay."""
    with waiting_job(tmp_path) as job:
        os.kill(job.mpirun, signal.SIGKILL)
        assert job.launcher.wait(JOB_S) == 128 + signal.SIGKILL
        assert job.all_end()
        assert job.files_left() == []


def test_empty_session_folders_are_removed_after_mpirun_was_killed(tmp_path: Path) -> None:
    """A rank makes them that starts while mpirun is killed. Others are kept."""
    leftovers = Leftovers({"TMPDIR": str(tmp_path)})
    top = tmp_path / f"ompi.{socket.gethostname()}.{os.geteuid()}"
    (top / "jf.0" / "1").mkdir(parents=True)
    leftovers.remove(1)
    assert (top / "jf.0" / "1").exists()
    leftovers.remove(1, was_killed=True)
    assert not top.exists()
    (top / "jf.0" / "1").mkdir(parents=True)
    (top / "jf.0" / "file").touch()
    leftovers.remove(1, was_killed=True)
    assert (top / "jf.0" / "file").exists()


@pytest.mark.long
def test_a_rank_that_begins_as_mpirun_is_killed_leaves_no_folder(tmp_path: Path) -> None:
    """It finds no launcher, and takes itself for a job of its own."""
    folder, seen = tmp_path / "tmp", tmp_path / "seen"
    folder.mkdir()
    alone = (
        "import signal\n"
        "for name in [x for x in os.environ if x.startswith(('PMI', 'PRTE', 'OMPI'))]:\n"
        "    del os.environ[name]\n"
    )
    body = (
        f"with open({str(seen)!r}, 'w') as file:\n"
        "    print(*os.listdir(os.environ['TMPDIR']), file=file)\n"
        "os.kill(os.getppid(), signal.SIGKILL)\n"
        "signal.pause()\n"
    )
    path = script(tmp_path, body, alone)
    ended = run("run", "-n", "1", path, environment={"TMPDIR": str(folder)})
    assert ended.returncode == 128 + signal.SIGKILL
    assert f"ompi.{socket.gethostname()}.{os.geteuid()}" in seen.read_text().split()
    # Hydra's description of the machine bears no name of the job.
    assert [path for path in folder.iterdir() if "hwloc" not in path.name] == []


@pytest.mark.long
def test_killed_rank_ends_the_job_and_leaves_no_file(tmp_path: Path) -> None:
    with waiting_job(tmp_path) as job:
        os.kill(job.ranks[1], signal.SIGKILL)
        assert job.launcher.wait(JOB_S) != 0
        assert job.all_end()
        assert job.files_left() == []


def test_only_new_segments_that_no_process_maps_are_removed(tmp_path, monkeypatch):
    monkeypatch.setattr("localsgd.cli.processes.SHARED", tmp_path)
    (tmp_path / "mpich_shm_earlier").touch()
    leftovers = Leftovers({})
    for name in ("mpich_shm_1", "ucx_shm_posix_2", "ucx_shm_posix_used", "other"):
        (tmp_path / name).write_bytes(b"x")
    with (tmp_path / "ucx_shm_posix_used").open("r+b") as file, mmap.mmap(file.fileno(), 1):
        leftovers.remove_unseen()
    left = {path.name for path in tmp_path.iterdir()}
    assert left == {"mpich_shm_earlier", "ucx_shm_posix_used", "other"}


def test_a_segment_that_another_job_has_open_and_not_yet_mapped_is_kept(tmp_path, monkeypatch):
    monkeypatch.setattr("localsgd.cli.processes.SHARED", tmp_path)
    leftovers = Leftovers({})
    segment = tmp_path / "mpich_shm_other"
    with segment.open("wb"):
        leftovers.remove_unseen()
        assert segment.exists()
    leftovers.remove_unseen()
    assert not segment.exists()
