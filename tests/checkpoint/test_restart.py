"""A restarted job continues or raises, and never starts over. Attempts run in this process."""

from __future__ import annotations

import logging
import shutil
from contextlib import suppress

import numpy as np
import pytest

from localsgd import CheckpointError, Checkpoints, every, run_threads, solo
from localsgd.operations.checkpoint import restart
from localsgd.operations.progress import LINE, RUNS, Runs

pytestmark = pytest.mark.main


class Crash(Exception):
    pass


@pytest.fixture
def attempt(tmp_path, monkeypatch, capfdbinary):
    """Runs a function as the launcher runs an attempt."""
    runs = Runs()
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("LOCALSGD_RESTART", "0")

    def run(program, *args, **kwargs):
        monkeypatch.setenv(RUNS, runs.encoded())
        monkeypatch.setattr(restart, "_PROCESS", restart._Process())
        try:
            with suppress(Crash):
                return program(*args, **kwargs)
        finally:
            for event, step, folder in LINE.findall(capfdbinary.readouterr().err):
                runs.note(event.decode(), int(step), folder.decode())

    return run


def saves_in(folder, period=2, comm=None):
    return Checkpoints(folder, {"state": {"w": np.zeros(1)}}, comm or solo(), when=every(period))


def train(folder, crash=None, *, first=None, comm=None):
    """Trains to step 8, and returns its first step; ``first`` is instead of a load."""
    saves = saves_in(folder, comm=comm)
    try:
        first = first or (saves.load() or 0) + 1
        for step in range(first, 9):
            saves.after(step)
            if step == crash:
                raise Crash
    finally:
        saves.close()
    return first


def test_a_missing_folder_raises_until_it_is_back_whatever_the_logging(attempt, tmp_path, caplog):
    caplog.set_level(logging.CRITICAL, "localsgd")
    attempt(train, "my run", crash=5)
    (tmp_path / "my run").rename("away")
    for _ in range(2):
        with pytest.raises(CheckpointError, match="had step 4 in .*my run .* would start over"):
            attempt(train, "my run")
    (tmp_path / "away").rename("my run")
    assert attempt(train, "my run") == 5


def test_the_checkpoint_of_an_earlier_job_counts_too(attempt, capfdbinary):
    with suppress(Crash):
        train("run", crash=4)
    capfdbinary.readouterr()
    attempt(train, "run", crash=5)
    shutil.rmtree("run")
    with pytest.raises(CheckpointError, match="had step 4"):
        attempt(train, "run")


def test_all_ranks_raise_if_all_separate_disks_are_missing(attempt):
    def work(comm, crash):
        try:
            with suppress(Crash):
                train(f"disk-{comm.rank}", crash, comm=comm)
        except CheckpointError:
            return True
        return False

    assert attempt(run_threads, 2, work, 5, hosts="1+1") == [False, False]
    shutil.rmtree("disk-0")
    shutil.rmtree("disk-1")
    assert attempt(run_threads, 2, work, None, hosts="1+1") == [True, True]


def test_a_folder_with_a_new_name_raises_at_each_try_also_after_pretrained_weights(attempt):
    def program(folder):
        with saves_in("pretrained") as pretrained:
            assert pretrained.load() == 8
        train(folder, crash=5)

    train("weights")
    shutil.move("weights", "pretrained")
    attempt(program, "monday")
    for _ in range(2):
        with pytest.raises(CheckpointError, match="step 4 in .*monday.* at step 1 in .*tuesday"):
            attempt(program, "tuesday")


def test_a_program_may_save_its_initial_weights_before_it_loads(attempt):
    def program(crash):
        with saves_in("initial") as initial:
            initial.save(0)
        return train("run", crash)

    attempt(program, 5)
    assert attempt(program, None) == 5


def test_a_program_that_never_loads_raises(attempt):
    attempt(train, "run", crash=5, first=1)
    with pytest.raises(CheckpointError, match=r"call load\(\)"):
        attempt(train, "run", first=1)


def test_a_job_that_has_not_saved_yet_may_start_again_anywhere(attempt):
    attempt(train, "monday", crash=1)
    assert attempt(train, "tuesday") == 1


def test_a_program_may_resume_by_its_own_means(attempt):
    attempt(train, "monday", crash=5, first=1)
    assert attempt(train, "tuesday", first=3) == 3


def test_a_program_may_load_the_last_folder_and_count_from_1_in_a_new_one(attempt):
    def program():
        with saves_in("monday") as saves:
            saves.load()
        return train("tuesday")

    attempt(train, "monday", crash=5)
    assert attempt(program) == 1


@pytest.mark.parametrize("crash", [None, 1])
def test_a_sweep_may_skip_its_finished_trials(attempt, crash):
    def first_attempt():
        train("trial-1")
        if crash:
            train("trial-2", crash)
        raise Crash

    attempt(first_attempt)
    assert attempt(train, "trial-2") == 1


def test_a_sweep_may_remove_its_folder_after_each_trial(attempt):
    def sweep(*crashes):
        for crash in crashes:
            train("trial", crash)
            shutil.rmtree("trial")

    attempt(sweep, None, 1)
    attempt(sweep, None, None)


@pytest.mark.parametrize(("crash", "resumed"), [(1, 0), (5, 4)])
def test_the_folder_of_the_best_weights_need_not_be_loaded(attempt, crash, resumed):
    def program(crash):
        with saves_in("best", 1) as best, saves_in("last", 4) as last:
            start = last.load() or 0
            for step in range(start + 1, 9):
                best.after(step)
                last.after(step)
                if step == crash:
                    best.wait()
                    last.wait()
                    raise Crash
        return start

    attempt(program, crash)
    assert attempt(program, None) == resumed


@pytest.fixture(params=["torchrun", "Slurm"])
def other_attempt(request, tmp_path, monkeypatch):
    """Runs a function with the variables of an attempt under these launchers."""
    monkeypatch.chdir(tmp_path)
    (tmp_path / "agent").mkdir()

    def run(number, program, *args, **kwargs):
        variables = {
            "torchrun": {"TORCHELASTIC_ERROR_FILE": f"agent/attempt_{number}/0/error.json"},
            "Slurm": {"SLURM_JOB_ID": 7, "SLURM_SUBMIT_DIR": ".", "SLURM_RESTART_COUNT": number},
        }
        for name, value in variables[request.param].items():
            monkeypatch.setenv(name, str(value))
        monkeypatch.setattr(restart, "_PROCESS", restart._Process())
        with suppress(Crash):
            return program(*args, **kwargs)

    return run


def test_a_restart_by_another_launcher_does_not_start_over_either(other_attempt, tmp_path):
    other_attempt(0, train, "monday", crash=5)
    with pytest.raises(CheckpointError, match="step 4 in .*monday.* at step 1 in .*tuesday"):
        other_attempt(1, train, "tuesday")
    (tmp_path / "monday").rename("away")
    with pytest.raises(CheckpointError, match="is the disk mounted"):
        other_attempt(2, train, "monday")
    (tmp_path / "away").rename("monday")
    assert other_attempt(3, train, "monday") == 5
    # The next program of the same batch script.
    assert other_attempt(3, train, "fine-tuning") == 1
