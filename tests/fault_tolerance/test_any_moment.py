"""A ``Survival`` together with resuming, going back and changes of the parameters."""

from __future__ import annotations

import numpy as np
import pytest

from localsgd import (
    Arena,
    Checkpoints,
    DiLoCo,
    PostLocalSGDOptimizer,
    ProportionalAverager,
    StreamingDiLoCo,
    Survival,
    every,
    optim,
    run_threads,
)
from support.array_program import ArrayProgram
from support.losing import CALLS, check_loss_in_every_collective
from support.marked import long

pytestmark = pytest.mark.filterwarnings("ignore:the checkpoint was saved by")

METHODS = {
    "DiLoCo": lambda inner: DiLoCo(inner, 4),
    "StreamingDiLoCo": lambda inner: StreamingDiLoCo(inner, 4, 2),
}


class Job:
    def __init__(self, comm, method, folder):
        self.rank = comm.rank
        self.params = Arena({"a": np.zeros(5), "b": np.zeros(4)}, comm)
        self.training = METHODS[method](optim.SGD(self.params, lr=0.1))
        parts = {"params": self.params, "training": self.training}
        self.saves = Checkpoints(folder, parts, comm, when=every(8))

    def train_until(self, last, *, target=1.0, lost_in=None):
        while self.training.averager.step < last:
            if (self.rank, self.training.averager.step) == (1, lost_in):
                raise MemoryError
            self.params.grad.flat[:] = self.params.flat - target * (1 + self.rank)
            self.training.step()
        return self.params.flat.tolist()


def run(work, folder, method):
    def closing(comm):
        job = Job(comm, method, folder)
        found = work(job)
        job.saves.close()
        return found

    return run_threads(3, closing, fault_tolerant=True)


def save_step_8(job):
    job.train_until(8)
    job.saves.save(8)
    job.saves.wait()


@pytest.mark.parametrize("lost_in", [None, 8, 9])
@pytest.mark.parametrize("method", METHODS)
@pytest.mark.parametrize("order", ["load first", "load in hold"])
def test_a_resumed_job_continues_like_one_that_was_not_stopped(method, lost_in, order, tmp_path):
    """In streaming, the checkpoint has a round whose result has not arrived."""

    def uninterrupted(job):
        job.train_until(8)
        Survival(job.training, job.saves)
        return job.train_until(20, lost_in=lost_in)

    def resumed(job):
        if order == "load first":
            job.saves.load()
        survival = Survival(job.training, job.saves)
        if order == "load in hold":
            survival.hold(job.saves.load)
        return job.train_until(20, lost_in=lost_in)

    run(save_step_8, tmp_path, method)
    wanted = run(uninterrupted, tmp_path, method)
    assert len(wanted) == (3 if lost_in is None else 2)
    assert run(resumed, tmp_path, method) == wanted


@pytest.mark.parametrize("method", METHODS)
def test_going_back_forgets_the_rounds_since_the_checkpoint(method, tmp_path):
    def going_back(job):
        Survival(job.training, job.saves)
        save_step_8(job)
        job.train_until(16, target=1000.0)
        job.saves.load(8)
        return job.train_until(20)

    wanted = run(lambda job: job.train_until(20), tmp_path, method)
    assert run(going_back, tmp_path, method) == wanted


def test_going_back_works_while_a_round_with_nan_is_in_the_background(tmp_path):
    def going_back(job):
        save_step_8(job)
        job.train_until(10, target=np.nan)
        job.saves.load(8)
        return job.train_until(20)

    wanted = run(lambda job: job.train_until(20), tmp_path, "StreamingDiLoCo")
    assert run(going_back, tmp_path, "StreamingDiLoCo") == wanted


def test_a_worker_that_is_lost_with_a_state_that_only_it_has_loaded_is_reported():
    """Outer steps start again: from the mean 2, the gradient 1 gives 2 - 0.7 · 1.9 · 0.4."""

    def work(comm):
        params = Arena({"w": np.zeros(3)}, comm)
        former = DiLoCo(optim.SGD(params, lr=0.1), 4)
        for _ in range(4):
            former.step()
        training = DiLoCo(optim.SGD(params, lr=0.1), 4)
        Survival(training)
        training.averager.load_state_dict(former.averager.state_dict())
        params["w"][:] = 2
        if comm.rank == 1:
            raise KeyError
        for _ in range(4):
            params.grad["w"] += 1
            training.step()
        return params["w"][0]

    with pytest.warns(UserWarning, match="outer steps start again from the model"):
        found = run_threads(3, work, fault_tolerant=True)
    assert found == pytest.approx([1.468] * 2)


def test_workers_of_different_speed_survive_their_rounds():
    """The slow worker's round follows its second step, and that of the others their fourth."""

    def work(comm):
        rank, params, seconds = comm.rank, Arena({"w": np.zeros(1)}, comm), [0.0]
        averager = ProportionalAverager(4, comm, clock=lambda: seconds[0])
        training = PostLocalSGDOptimizer(optim.SGD(params, lr=1.0), averager)
        survival = Survival(training)
        while averager.step < 12:
            if (rank, averager.step) == (2, 9):
                raise KeyError
            seconds[0] += 2 if rank == 0 else 1
            params.grad["w"] -= 1
            training.step()
        return survival.lost, params["w"].item()

    moved = 4 + (2 * 2 + 4 * 4 + 4 * 4) / 10 + (2 * 2 + 4 * 4) / 6
    assert run_threads(3, work, fault_tolerant=True) == [(1, pytest.approx(moved))] * 2


@pytest.mark.parametrize("call", CALLS)
@pytest.mark.parametrize(
    "method", long("DiLoCo", "StreamingDiLoCo", "compressed", "streaming directional", "NoLoCo")
)
def test_a_worker_may_be_lost_in_any_collective_of_a_call(method, call, tmp_path, pytestconfig):
    assert check_loss_in_every_collective(ArrayProgram, method, call, tmp_path, pytestconfig) > 1


@pytest.mark.parametrize("survives", [False, True])
def test_a_state_that_one_rank_cannot_load_changes_nothing_on_any(survives, tmp_path):
    def work(job, loads=True):
        if survives:
            Survival(job.training, job.saves)
        job.train_until(4)
        saved = job.training.state_dict()
        job.train_until(9)
        if job.rank == 1:
            saved["averager"]["fragments"].pop()
        if loads:
            with pytest.raises(ValueError, match="saved fragments must be 2, got 1"):
                job.training.load_state_dict(saved)
        return job.train_until(20)

    wanted = run(lambda job: work(job, loads=False), tmp_path, "StreamingDiLoCo")
    assert run(work, tmp_path, "StreamingDiLoCo") == wanted
