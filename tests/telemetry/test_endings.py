"""Telemetry of whole jobs: those that end by themselves, fail, resume or replace a worker."""

import gc
import os
import shutil
import subprocess
import sys
import time

import numpy as np
import pytest

from cli.jobs import invoke, run, script
from localsgd import Arena, LocalSGD, Survival, Telemetry, every, optim, run_threads, solo
from localsgd.core import listeners
from localsgd.operations.telemetry import FOLDER, automatic, read_runs
from localsgd.operations.telemetry.curves import curves_of
from localsgd.operations.telemetry.summary import effective_period
from support.watchdog import WAIT_S

PROGRAM = """
import numpy as np
from localsgd import Arena, AutoSGD, LocalSGD, optim
inner = optim.SGD(Arena({"w": np.zeros(2)}), lr=0.1)
training = AutoSGD(inner) if sys.argv[1] == "AutoSGD" else LocalSGD(inner, 4)
for _ in range(10):
    training.step()
if sys.argv[1] == "raises":
    raise ValueError
sys.exit(3 if sys.argv[1] == "exits" else 0)
"""


def training_on(comm):
    return LocalSGD(optim.SGD(Arena({"w": np.zeros(2)}, comm), lr=0.1), 2)


def state_of(folder):
    code, said = invoke("status", folder)
    assert code == 0, said
    return said.partition(": ")[2].partition(" at ")[0]


@pytest.fixture
def observed(tmp_path, monkeypatch):
    """As ``--telemetry`` in this process; returns the folder."""
    monkeypatch.setenv(FOLDER, str(tmp_path))
    monkeypatch.setattr(automatic, "_close_all_at_the_end", lambda: None)
    automatic.observe_all()
    yield tmp_path
    listeners.WATCHERS.pop()


@pytest.mark.parametrize(
    ("case", "state"),
    [
        ("LocalSGD", "finished"),
        ("AutoSGD", "finished"),
        ("raises", "ended by ValueError"),
        ("exits", "ended by SystemExit"),
    ],
)
def test_the_option_records_how_a_job_has_ended(tmp_path, case, state):
    folder = tmp_path / "runs"
    ended = run("run", "-n", "2", "--telemetry", str(folder), script(tmp_path, PROGRAM), case)
    assert state_of(folder) == f"{state}; step 10", ended.stderr


@pytest.mark.parametrize(
    ("case", "state"), [("ends", "finished"), ("exits", "ended by SystemExit")]
)
def test_the_exit_code_counts_also_without_mpi(tmp_path, case, state):
    folder = tmp_path / "runs"
    command = [sys.executable, "-c", f"import sys{PROGRAM}", case]
    subprocess.run(command, env={**os.environ, FOLDER: str(folder)}, check=False)
    assert state_of(folder) == f"{state}; step 10"


def test_a_training_that_the_program_lets_go_has_finished(observed):
    training = training_on(solo())
    for _ in range(3):
        training.step()
    del training
    gc.collect()
    assert state_of(observed) == "finished; step 3"


def train_until_replaced(comm, training, survival, victim):
    """Returns the last step, which is the second after all workers are there again."""
    is_victim = comm.rank == victim and not survival.joined
    deadline = time.monotonic() + WAIT_S
    while True:
        sizes = survival.hold(lambda: comm.collect(comm.size))
        is_last = training.steps > 4 and len(sizes) == 2
        if is_victim and training.steps == 2:
            raise KeyError
        training.step()
        training.step()
        if is_last:
            return training.steps
        assert time.monotonic() < deadline


def with_a_replacement(work):
    results = run_threads(2, work, fault_tolerant=True, respawn=True)
    steps = [result for result in results if isinstance(result, int)]
    assert len(steps) == 2 and len({*steps}) == 1, results
    return steps[0]


@pytest.mark.parametrize("victim", [0, 1])
@pytest.mark.parametrize("joins_first", [False, True])
def test_a_replacement_measures_the_spread_and_writes_nothing(tmp_path, joins_first, victim):
    def work(comm):
        training = training_on(comm)
        survival = Survival(training) if joins_first else None
        telemetry = Telemetry(tmp_path / "a", training, spread=every(1))
        last = train_until_replaced(comm, training, survival or Survival(training), victim)
        telemetry.close()
        return last

    last = with_a_replacement(work)
    # The lost thread still has the lock, unlike a lost process.
    copy = shutil.copytree(tmp_path / "a", tmp_path / "b")
    (found,) = read_runs(copy)
    assert [job.size for job in found.jobs] == [2]
    assert state_of(copy) == f"finished; step {last:,}"


def test_the_option_lets_a_replacement_join(observed):
    def work(comm):
        training = training_on(comm)
        return train_until_replaced(comm, training, Survival(training), victim=1)

    last = with_a_replacement(work)
    gc.collect()
    (found,) = read_runs(observed)
    assert [(job.size, job.last_step) for job in found.jobs] == [(2, last)]


def test_a_job_that_loads_after_it_has_made_its_telemetry_continues_the_run(tmp_path):
    state = None
    for _ in range(2):
        training = training_on(solo())
        with Telemetry(tmp_path, training) as telemetry:
            if state is not None:
                training.load_state_dict(state)
            for _ in range(4):
                training.step()
                telemetry.log(loss=1.0)
        state = training.state_dict()
    (found,) = read_runs(tmp_path)
    assert [point.step for point in curves_of(found)["loss"]] == [*range(1, 9)]
    assert effective_period(found) == 2
