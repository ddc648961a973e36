"""Checkpoints of asynchronous training, whose workers are at different steps, get lost, or join."""

from __future__ import annotations

import sys
import threading
from pathlib import Path

import numpy as np
import pytest

from localsgd import (
    Arena,
    Checkpoints,
    DecoupledAverager,
    DecoupledDiLoCo,
    MismatchError,
    Quorum,
    RandomStreams,
    ShardSampler,
    every,
    optim,
    run_threads,
)
from localsgd.averagers.decoupled import admission
from support.marked import long
from support.watchdog import WAIT_S, run_program
from support.workers import compute, outcomes

pytestmark = pytest.mark.filterwarnings("ignore:the checkpoint was saved by")
NEVER = 10**9


class Job:
    """One worker's training of three fragments, with its data and its checkpoints."""

    def __init__(self, comm, folder, when=NEVER, **options):
        self.params = Arena({name: np.zeros(2) for name in "abc"}, comm)
        self.sampler, self.streams = ShardSampler(60, 2, seed=0, comm=comm), RandomStreams(1, comm)
        inner = optim.SGD(self.params, lr=0.1, momentum=0.5)
        self.training = DecoupledDiLoCo(inner, 3, 3, comm=comm, staleness=NEVER, **options)
        self.averager = self.training.averager
        parts = {name: getattr(self, name) for name in ("params", "training", "sampler", "streams")}
        self.saves = Checkpoints(folder, parts, comm, when=every(when), keep=9)

    def step(self, batch=None):
        batch = next(iter(self.sampler)) if batch is None else batch
        self.params.grad.flat[:] = self.params.flat - batch.mean() + self.streams.shared.normal()
        self.training.step()
        return self.saves.after(self.averager.step)

    def facts(self):
        sampler = self.sampler
        return self.params.flat.tolist(), self.averager.step, sampler.epoch, sampler.position

    def outer_state(self):
        """The outer momentum of all fragments, whichever worker has them. Collective."""
        owned = self.training.state_dict()["averager"]["decoupled"]["owned"]
        own = {key: repr(fragment) for key, fragment in owned.items()}
        return {key: text for each in self.averager.comm.collect(own) for key, text in each.items()}


def run(size, body, **options):
    return run_threads(size, body, deadline_s=WAIT_S, **options)


def saved_steps(folder):
    return sorted(int(path.name.removeprefix("step-")) for path in folder.glob("step-*"))


@pytest.mark.parametrize(("size", "hosts"), [(2, None), (3, None), *long((1, None), (3, "1+2"))])
def test_each_worker_resumes_at_its_own_step_on_any_number_of_workers(tmp_path, size, hosts):
    def save(comm):
        job = Job(comm, tmp_path, quorum=Quorum(1))
        for _ in range(7 + 10 * comm.rank):
            job.step()
        job.saves.save(job.averager.step)
        job.saves.close()
        return job.facts(), job.outer_state(), job.averager.merged_samples

    def load(comm):
        job = Job(comm, tmp_path, quorum=Quorum(1))
        assert job.saves.load() == job.averager.step
        found = job.facts()
        job.averager.begin(job.params)
        return found, job.outer_state(), job.averager.merged_samples

    saved = run(2, save)
    assert saved_steps(tmp_path) == [17]
    assert [facts[1:] for facts, *_ in saved] == [(7, 0, 28), (17, 1, 8)]
    assert saved[0][0][0] == saved[1][0][0]
    assert run(size, load, hosts=hosts) == [saved[rank % 2] for rank in range(size)]


def test_a_slow_worker_saves_when_the_fastest_is_due_and_not_again_at_that_step(tmp_path):
    slow_has_begun = threading.Event()

    def body(comm):
        job, saved_at = Job(comm, tmp_path, when=10), []
        job.step()
        if comm.rank == 0:
            slow_has_begun.wait(WAIT_S)
        else:
            slow_has_begun.set()
            while not job.averager.rule.part.meetings.is_asked:
                compute()
        while job.averager.step < 15:
            if job.step():
                saved_at.append(job.averager.step)
        job.training.flush()
        job.saves.close()
        return saved_at

    assert run(2, body) == [[10], [2]]
    assert saved_steps(tmp_path) == [10]
    assert run(2, lambda comm: Job(comm, tmp_path).saves.load()) == [10, 2]


@pytest.mark.parametrize("flushes", [True, False])
def test_a_worker_that_is_out_of_data_saves_while_it_waits(tmp_path, flushes):
    """It waits in ``flush`` or ``close``. After a resume it comes to the end of its epoch again."""
    has_finished = threading.Event()

    def body(comm):
        job = Job(comm, tmp_path, when=20)
        for batch in job.sampler:
            job.step(batch)
        if comm.rank == 0:
            has_finished.set()
        else:
            has_finished.wait(WAIT_S)
            while job.averager.rule.part.roster.behind(1) != [1]:
                compute()
            for _ in range(30):
                job.step()
        if flushes or comm.rank == 1:
            job.training.flush()
        job.saves.close()
        return job.params.flat.tolist()

    def load(comm):
        job = Job(comm, tmp_path)
        found = job.saves.load(), *job.facts()[2:]
        if comm.rank == 1:
            job.step()
            job.training.flush()
        job.saves.close()
        return found

    first, second = run(2, body)
    assert first == second
    assert saved_steps(tmp_path) == [20, 40]
    assert run(2, load) == [(15, 0, 60), (40, 2, 40)]


@pytest.mark.parametrize("lost", [0, 1])
@pytest.mark.parametrize("hosts", ["3", *long("1+2")])
def test_the_remaining_workers_save_all_fragments_after_a_loss(tmp_path, lost, hosts):
    """Two workers load it, who own other fragments than the two that were left."""

    def save(comm):
        job, me = Job(comm, tmp_path, when=8, quorum=Quorum(1)), comm.rank
        for _ in range(10):
            job.step()
        job.training.flush()
        if me == lost:
            raise KeyError
        for _ in range(10):
            job.step()
        job.saves.save(30)
        job.saves.close()
        return job.facts(), job.outer_state()

    def load(comm):
        job = Job(comm, tmp_path, quorum=Quorum(1))
        job.saves.load()
        job.averager.begin(job.params)
        return job.facts(), job.outer_state()

    saved = [found for found in run(3, save, hosts=hosts, fault_tolerant=True) if found]
    assert saved_steps(tmp_path)[-2:] == [16, 30]
    assert len(saved[0][1]) == 3
    assert run(2, load) == saved


def test_a_checkpoint_is_repeated_if_a_worker_is_lost_in_it(tmp_path):
    class Fails:
        def __init__(self, rank):
            self.rank = rank

        def state_dict(self):
            if self.rank == 1:
                raise SystemExit
            return {}

        def load_state_dict(self, state):
            pass

    def body(comm):
        job = Job(comm, tmp_path / "unused")
        parts = {"training": job.training, "fails": Fails(comm.rank)}
        saves = Checkpoints(tmp_path, parts, comm, when=every(1))
        job.step()
        saves.after(1)
        saves.close()
        return comm.size

    assert [size for size in run(3, body, fault_tolerant=True) if size] == [2, 2]
    assert saved_steps(tmp_path) == [1]


@pytest.mark.long
def test_a_replacement_saves_when_no_original_worker_is_left(tmp_path, monkeypatch):
    monkeypatch.setattr(admission, "_HEARD_S", 0.0)
    has_joined, saved = threading.Event(), []

    def body(comm):
        job = Job(comm, tmp_path, quorum=Quorum(1))
        if comm.called is None:
            for _ in range(9):
                job.step()
            while comm.rank == 0 and not has_joined.is_set():
                compute()
            raise KeyError
        if not has_joined.is_set():
            assert job.saves.load() == job.averager.step == 9
            has_joined.set()
            while not job.averager.leads:
                job.step()
                compute()
            job.saves.save(job.averager.step)
            job.saves.close()
            saved.append(job.facts())
        job.training.flush()

    def load(comm):
        job = Job(comm, tmp_path)
        job.saves.load()
        found = job.facts()
        job.step()
        job.training.flush()
        return found

    run(2, body, fault_tolerant=True, respawn=True)
    assert run(1, load) == saved
    assert run(2, load) == saved * 2


@pytest.mark.parametrize("option", ["on_time", "log"])
def test_checkpoints_keep_a_run_reproducible(tmp_path, option):
    def body(comm, name, **options):
        job = Job(comm, tmp_path / name, when=5, **options)
        saved_at = [job.averager.step for _ in range(12) if job.step()]
        job.training.flush()
        job.saves.close()
        assert saved_at == [5, 10]
        return job.facts()

    first = again = {"on_time": True}
    if option == "log":
        first, again = {"log": tmp_path / "log"}, {"replay": tmp_path / "log"}
    assert run(2, lambda c: body(c, "a", **first)) == run(2, lambda c: body(c, "b", **again))


def test_an_averager_that_the_program_calls_itself_is_flushed(tmp_path):
    def body(comm):
        params = Arena({"a": np.zeros(1)}, comm)
        averager = DecoupledAverager(9, 1, comm)
        saves = Checkpoints(tmp_path, {"a": params, "b": averager}, comm, when=every(1))
        averager.begin(params)
        params["a"] += 2 * comm.rank
        averager.average_parameters(params)
        assert saves.after(1)
        saves.close()
        return params["a"].item()

    assert run(2, body) == [1, 1]


def test_workers_that_make_different_calls_get_an_error(tmp_path):
    def body(comm):
        job = Job(comm, tmp_path)
        job.step()
        (job.training.mean if comm.rank else job.training.flush)()

    for error in outcomes(2, body):
        assert isinstance(error, MismatchError)
        assert "got flush() on rank 0, mean() on rank 1" in str(error)


CALLS = {
    "flush": lambda job: job.training.flush(),
    "mean": lambda job: job.training.mean(),
    "skip_step": lambda job: job.training.skip_step(),
    "save": lambda job: job.saves.save(job.averager.step),
    "after": lambda job: job.saves.after(job.averager.step),
    "load": lambda job: job.saves.load(),
    "state_dict": lambda job: job.training.load_state_dict(job.training.state_dict()),
    "add_param_group": lambda job: job.training.add_param_group(
        {"params": Arena({"d": np.zeros(1)}, job.averager.comm)}
    ),
}


@pytest.mark.parametrize("call", CALLS)
def test_calls_work_directly_after_a_resume_and_change_nothing(tmp_path, call):
    def save(comm):
        job = Job(comm, tmp_path)
        for _ in range(4 + 5 * comm.rank):
            job.step()
        job.saves.save(job.averager.step)
        job.saves.close()
        return job.params.flat.tolist()

    def load(comm):
        job = Job(comm, tmp_path, when=3)
        job.saves.load()
        CALLS[call](job)
        job.training.flush()
        found = job.params.flat.tolist()
        job.saves.close()
        return found

    saved = run(2, save)
    if call == "skip_step":
        # The step may make a merge due, whose outer step moves the parameters.
        assert len({repr(found) for found in run(3, load)}) == 1
    else:
        assert run(3, load) == saved[:1] * 3


def test_restart_after_a_resume_discards_the_loaded_anchor(tmp_path):
    def body(comm):
        job = Job(comm, tmp_path, on_time=True)
        for _ in range(7):
            job.step()
        job.saves.save(7)
        job.saves.close()
        job = Job(comm, tmp_path, on_time=True)
        job.saves.load()
        job.params.flat[:] = 5
        job.training.restart()
        for _ in range(7):
            job.training.skip_step()
        return job.params.flat.tolist()

    assert run(1, body) == [[5] * 6]


PREEMPTED = """
import os, signal, sys, time
import numpy as np
from localsgd import Arena, Checkpoints, DecoupledDiLoCo, Preempted, Quorum, every, optim, world

comm, how = world(), sys.argv[1]
params = Arena({"a": np.zeros(2), "b": np.zeros(2)}, comm)
options = {"quorum": Quorum(comm.size), "on_time": True} if how == "on time" else {}
training = DecoupledDiLoCo(optim.SGD(params, lr=0.1), 4, 2, staleness=10**9, **options)
averager, parts = training.averager, {"params": params, "training": training}
saves = Checkpoints("saved", parts, comm, when=every(10**9), preemption=every(5))
worker = averager.worker
if saves.load() and not averager.rule.has_joined:
    print("resumed", params.flat.tolist(), flush=True)
    sys.exit()
try:
    while not (how == "waiting" and worker == 1 and averager.step == 3):
        params.grad.flat[:] = params.flat - worker
        training.step()
        if how in ("lost", "joined") and (worker, averager.step) == (1, 7):
            os.kill(os.getpid(), signal.SIGKILL)
        if {
            "on time": (worker, averager.step) == (1, 12),
            "lost": worker == 2 and len(averager.rule._part.roster.live) == 2,
            "joined": worker > 2,
        }.get(how):
            os.kill(os.getpid(), signal.SIGUSR1)
        saves.after(averager.step)
        time.sleep(0.002)
    os.kill(os.getpid(), signal.SIGUSR1)
    training.flush()
except Preempted:
    if not averager.rule.has_joined:
        print("stopped", params.flat.tolist(), flush=True)
    raise
"""


@pytest.mark.long
@pytest.mark.parametrize(
    ("how", "flags", "left"),
    [
        ("waiting", [], 3),
        ("on time", [], 3),
        ("lost", ["--fault-tolerant"], 2),
        ("joined", ["--fault-tolerant", "--respawn"], 2),
    ],
)
def test_a_signal_to_one_worker_saves_and_stops_all(tmp_path: Path, how, flags, left):
    (tmp_path / "train.py").write_text(PREEMPTED)
    command = [sys.executable, "-m", "localsgd.cli", "run"]
    stopped = run_program([*command, "-n", 3, *flags, "train.py", how], cwd=tmp_path)
    assert stopped.returncode == 75, stopped.stderr
    resumed = run_program([sys.executable, "train.py", how], cwd=tmp_path)
    line = resumed.stdout.strip().replace("resumed", "stopped")
    assert line and stopped.stdout.count(line) == left, resumed.stderr
