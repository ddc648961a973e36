"""Telemetry never stops a training, continues its run after a resume, and counts all waiting."""

import errno
import threading
import time
from collections import Counter

import numpy as np
import pytest

from localsgd import Arena, Checkpoints, LocalSGD, Telemetry, every, optim, run_threads, solo
from localsgd.checks import folder_lock
from localsgd.comm.waiting.waiter import Waiter
from localsgd.operations.checkpoint import checkpoints
from localsgd.operations.checkpoint.preemption import Notice
from localsgd.operations.telemetry import FOLDER, automatic, read_runs
from support.watchdog import WAIT_S


def training_on(comm, period=2):
    return LocalSGD(optim.SGD(Arena({"w": np.zeros(2)}, comm), lr=0.1), period)


def test_a_full_disk_at_the_start_only_warns(tmp_path, monkeypatch):
    def take(lock):
        raise OSError(errno.ENOSPC, "No space left on device")

    monkeypatch.setattr(folder_lock.FolderLock, "take", take)
    training = training_on(solo())
    with pytest.warns(UserWarning, match="continues without telemetry .* No space"):
        telemetry = Telemetry(tmp_path, training)
    with telemetry:
        for _ in range(4):
            training.step()
            telemetry.log(loss=1.0)
    assert not list(tmp_path.iterdir())


def test_a_rank_without_its_file_still_measures_the_spread_with_the_others(tmp_path):
    def work(comm):
        training = training_on(comm)
        with Telemetry(tmp_path, training, spread=every(1)):
            for _ in range(4):
                training.step()

    (tmp_path / "rank-1.jsonl").mkdir()
    with pytest.warns(UserWarning, match="without telemetry in .*rank-1"):
        run_threads(2, work)
    assert (tmp_path / "rank-0.jsonl").read_text().count("distance2") == 2


@pytest.fixture
def job(tmp_path, monkeypatch):
    """Runs trainings as a new process with ``--telemetry`` would; returns their states."""
    monkeypatch.setenv(FOLDER, str(tmp_path / "runs"))

    def run(*states):
        monkeypatch.setattr(automatic, "_STARTED", Counter())
        saved = []
        for state in states:
            training = training_on(solo())
            training.averager.listeners.append(automatic.AutomaticStart(training.averager))
            if state is not None:
                training.load_state_dict(state)
            for _ in range(4):
                training.step()
            for observer in [*training.averager.listeners]:
                observer.close()
            saved.append(training.state_dict())
        return saved

    return run


def rounds_by_run(folder):
    return [[line.step for line in run.rounds] for run in read_runs(folder / "runs")]


def test_a_resumed_training_continues_the_last_run_and_a_new_one_does_not(job, tmp_path):
    job(None)
    job(*job(None))
    assert rounds_by_run(tmp_path) == [[2, 4], [2, 4, 6, 8]]
    # The steps before the first round belong to their job.
    assert [job.first_step for job in read_runs(tmp_path / "runs")[1].jobs] == [0, 4]


def test_trainings_that_look_alike_never_continue_each_others_runs(job, tmp_path):
    job(*job(None, None))
    assert rounds_by_run(tmp_path) == [[2, 4], [2, 4], [6, 8], [6, 8]]


def test_a_program_trains_if_no_folder_can_be_made_for_it(job, tmp_path):
    (tmp_path / "runs").touch()
    with pytest.warns(UserWarning, match="continues without telemetry"):
        assert job(None)[0]["step"] == 4


class NoSignal(Notice):
    """Without the signal handlers, which only the main thread can have."""

    def __init__(self):
        self.name = ""
        self._before = {}


@pytest.mark.parametrize("schedule", ["when", "preemption"])
def test_waiting_in_checkpoints_counts(tmp_path, monkeypatch, schedule):
    monkeypatch.setattr(checkpoints, "Notice", NoSignal)
    monkeypatch.setattr(checkpoints, "require_signals", lambda: None)
    is_saving, is_waiting = threading.Event(), threading.Event()
    wait_long = Waiter._wait_long

    def announced(*arguments):
        if is_saving.is_set():
            is_waiting.set()
        wait_long(*arguments)

    monkeypatch.setattr(Waiter, "_wait_long", announced)

    def work(comm):
        training = training_on(comm)
        schedules = {"when": every(100), schedule: every(1)}
        parts = {"params": training.optim.arenas[0]}
        with (
            Telemetry(tmp_path / "runs", training) as telemetry,
            Checkpoints(tmp_path / "saves", parts, comm, **schedules) as saves,
        ):
            training.step()
            if comm.rank == 0:
                is_saving.set()
            else:
                # From here on, rank 0 waits at least this long, however busy the machine is.
                assert is_waiting.wait(WAIT_S)
                time.sleep(0.25)
            saves.after(1)
            training.step()
            # As in a job that is killed before it writes its totals.
            telemetry._recorder.close()
        return next(value for key, value in training.metrics().items() if "waited_s" in key)

    assert run_threads(2, work)[0] > 0.25
    assert read_runs(tmp_path / "runs")[0].waited_s > 0.25
