"""``localsgd status`` for the folders of an ordinary job."""

import math
import os
import shutil
import time

import numpy as np
import pytest

from cli.jobs import invoke
from localsgd import Checkpoints, ModelAverager, Telemetry, every, run_threads, solo
from localsgd.cli import status
from support.telemetry_lines import logged, written

pytestmark = pytest.mark.main


def lines_of(folder, *options):
    code, said = invoke("status", folder, *options)
    assert code == 0, said
    return said.splitlines()


def saved(folder, *steps):
    with Checkpoints(folder, {"notes": {"epoch": 1}}, solo(), when=every(1)) as saves:
        for step in steps:
            saves.save(step)


def test_it_lists_checkpoints_and_the_last_logged_values(tmp_path):
    def work(comm):
        params = {"w": np.zeros(2)}
        averager = ModelAverager(every(100), comm)
        parts = {"params": params, "averager": averager}
        with (
            Checkpoints(tmp_path / "run", parts, when=every(2)) as saves,
            Telemetry(tmp_path / "run/telemetry", averager) as telemetry,
        ):
            for step in range(1, 5):
                averager.average_parameters(params)
                error = math.inf if step == 4 and comm.rank == 1 else 1.0
                telemetry.log(loss=1 / step, val_loss=float(comm.rank), error=error)
                saves.after(step)

    run_threads(3, work)
    second, fourth, run = lines_of(tmp_path / "run")
    assert second.startswith("checkpoint of step 2, saved 20")
    assert fourth.startswith("checkpoint of step 4,") and fourth.endswith("from 3 ranks")
    assert "params, averager" in fourth
    assert run.startswith("run/telemetry: finished; step 4 at ")
    assert "on 3 workers" in run and run.endswith("; loss 0.25; val_loss 1; error NaN")


def test_it_follows_a_job_and_prints_only_what_is_new(tmp_path, monkeypatch):
    saves = Checkpoints(tmp_path, {"notes": {"epoch": 1}}, solo(), when=every(1))
    steps = iter([1, 2])

    def save_next(seconds=0):
        if (step := next(steps, None)) is None:
            raise KeyboardInterrupt
        saves.save(step)
        saves.wait()

    with saves:
        save_next()
        monkeypatch.setattr(status, "sleep", save_next)
        first, state, second, end, *_ = invoke("status", tmp_path, "--follow")[1].splitlines()
    assert (first[:20], second[:20], end) == ("checkpoint of step 1", "checkpoint of step 2", "")
    assert state == "the job that saves here is running"


def test_it_tells_a_running_job_from_a_dead_one_and_shows_the_time_left(tmp_path):
    """After a start of 100 s, each step takes 2 s."""
    averager = ModelAverager(every(100), solo())

    def clock():
        return 100.0 + 2 * averager.step if averager.step else 0.0

    telemetry = Telemetry(tmp_path / "a", averager, total_steps=25, clock=clock)
    for _ in range(5):
        averager.average_parameters([np.zeros(1)])
        telemetry.log(loss=1.0)
    telemetry._recorder.flush()
    assert lines_of(tmp_path / "a")[0].startswith("a: running, about 40 s left; step 5 of 25 at")
    # What a killed job leaves: the same files, and no process that has the lock.
    shutil.copytree(tmp_path / "a", tmp_path / "b")
    assert lines_of(tmp_path / "b")[0].startswith("b: killed; step 5 of 25 at")
    with pytest.raises(MemoryError), telemetry:
        raise MemoryError
    assert lines_of(tmp_path / "a")[0].startswith("a: ended by MemoryError; step 5 of 25 at")


@pytest.mark.parametrize(
    ("lock_age_s", "line_age_s", "state"),
    [(1, 60, "running"), (60, 60, "killed"), (60, 1, "running")],
    ids=["long step", "dead", "without rank 0"],
)
def test_a_job_on_another_host_is_alive_while_it_writes(tmp_path, lock_age_s, line_age_s, state):
    written(tmp_path, [[logged(1, 11.0, 1.0)]])
    (tmp_path / ".in-use").write_text("process 7 on node2\nanother mount")
    for name, age_s in ((".in-use", lock_age_s), ("rank-0.jsonl", line_age_s)):
        os.utime(tmp_path / name, (0, time.time() - age_s))
    assert f": {state}; step 1 at" in lines_of(tmp_path)[0]


def test_a_name_that_only_replaced_steps_have_is_left_out(tmp_path):
    written(tmp_path, [[logged(80, 11.0, 3.0), logged(100, 12.0, 2.0) | {"val_loss": 2.0}]])
    written(tmp_path, [[logged(90, 11.0, 1.0)]], step=80, origin_unix_s=900.0)
    (line,) = lines_of(tmp_path)
    assert "step 90 at" in line and line.endswith("of it; loss 1")
    assert invoke("report", tmp_path, "--out", tmp_path / "report.html")[0] == 0


def test_a_checkpoint_that_the_job_removes_meanwhile_is_no_damage(tmp_path, monkeypatch):
    saved(tmp_path, 1, 2)
    read = status.manifests_in

    def remove_and_read(paths):
        shutil.rmtree(tmp_path / "step-000000001", ignore_errors=True)
        return read(paths)

    monkeypatch.setattr(status, "manifests_in", remove_and_read)
    (line,) = lines_of(tmp_path)
    assert line.startswith("checkpoint of step 2, saved")


def test_damaged_files_are_named_and_hide_no_checkpoint(tmp_path):
    saved(tmp_path, 1)
    os.truncate(tmp_path / "step-000000001/rank-00000.safetensors", 10)
    (tmp_path / "rank-0.jsonl").touch()
    assert lines_of(tmp_path)[0].endswith("; rank-00000.safetensors is damaged")
    (tmp_path / "rank-0.jsonl").write_text("no JSON\n")
    code, said = invoke("status", tmp_path)
    assert code == 1 and "checkpoint of step 1" in said and "rank-0.jsonl, line 1" in said
