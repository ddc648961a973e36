"""Outer momentum never repeats a load of the model, and loads that change nothing keep it."""

import copy

import pytest
import torch
from torch import nn

import localsgd.torch as ours
from localsgd import MismatchError, run_threads

BEST = {"weight": torch.full((1, 4), 7.0), "bias": torch.full((1,), 7.0)}
METHODS = {
    "DiLoCo": lambda inner, model, comm: ours.DiLoCo(inner, 4, model=model, comm=comm),
    "without model": lambda inner, model, comm: ours.DiLoCo(inner, 4, comm=comm),
    "tolerant": lambda inner, model, comm: ours.DiLoCo(inner, 4, comm=comm, fault_tolerant=True),
    "SlowMo": lambda inner, model, comm: ours.SlowMo(inner, 4, comm=comm),
    "streaming": lambda inner, model, comm: ours.StreamingDiLoCo(
        inner, 4, fragments=2, delay=1, comm=comm
    ),
}


class Job:
    def __init__(self, comm, method="DiLoCo"):
        self.rank = comm.rank
        self.model = nn.Linear(4, 1)
        self.model.load_state_dict({name: value * 0 for name, value in BEST.items()})
        inner = torch.optim.SGD(self.model.parameters(), 0.01)
        self.optimizer = METHODS[method](inner, self.model, comm)

    def train(self, steps, *, moves=True):
        for _ in range(steps):
            self.optimizer.zero_grad()
            (moves * (self.model(torch.ones(4)) - 10 - self.rank).square().sum()).backward()
            self.optimizer.step()
        return self.values()

    def values(self):
        return torch.cat([param.flatten() for param in self.model.parameters()]).tolist()

    def backup(self):
        return copy.deepcopy(self.model.state_dict())


@pytest.mark.parametrize("method", METHODS)
@pytest.mark.parametrize("steps", [8, 9, 11])
@pytest.mark.parametrize("flushes", [False, True])
def test_the_model_stays_where_it_was_loaded(method, steps, flushes):
    def work(comm):
        job = Job(comm, method)
        job.train(steps)
        job.model.load_state_dict(BEST)
        if flushes:
            job.optimizer.flush()
        return job.train(12, moves=False)

    assert run_threads(2, work) == [[7.0] * 5] * 2


@pytest.mark.parametrize("method", ["DiLoCo", "tolerant"])
@pytest.mark.parametrize("hosts", ["3", "2+1"])
@pytest.mark.parametrize("loader", [0, 2])
def test_all_get_the_weights_that_one_worker_has_loaded(method, hosts, loader):
    def work(comm):
        job = Job(comm, method)
        job.train(9)
        if comm.rank == loader:
            job.model.load_state_dict(BEST)
        return job.train(12, moves=False)

    assert run_threads(3, work, hosts=hosts) == [[7.0] * 5] * 3


def test_all_may_load_the_current_weights_of_rank_0():
    def work(comm):
        job = Job(comm)
        first = comm.collect(job.train(10))[0]
        job.model.load_state_dict(
            {"weight": torch.tensor([first[:4]]), "bias": torch.tensor(first[4:])}
        )
        assert job.train(12, moves=False) == first

    run_threads(2, work)


def test_rounds_in_the_background_refuse_a_load_on_only_some_ranks():
    def work(comm):
        job = Job(comm, "streaming")
        job.train(9)
        if comm.rank == 0:
            job.model.load_state_dict(BEST)
        with pytest.raises(MismatchError, match=r"load_state_dict\(\) of the model, which all"):
            job.train(12)

    run_threads(2, work)


def test_asynchronous_training_refuses_replaced_weights():
    def work(comm):
        model = nn.Linear(4, 1)
        inner = torch.optim.SGD(model.parameters(), 0.01)
        with ours.DecoupledDiLoCo(inner, 4, model=model, comm=comm) as optimizer:
            optimizer.step()
            model.load_state_dict(model.state_dict())
            optimizer.step()
            model.load_state_dict(BEST)
            with pytest.raises(ValueError, match="asynchronous training cannot continue"):
                optimizer.step()

    run_threads(2, work)


@pytest.mark.parametrize("steps_before_saving", [0, 1])
def test_a_checkpoint_after_the_load_remembers_it(steps_before_saving):
    def work(comm):
        job = Job(comm)
        job.train(9)
        job.model.load_state_dict(BEST)
        job.train(steps_before_saving, moves=False)
        resumed = Job(comm)
        resumed.optimizer.load_state_dict(job.optimizer.state_dict())
        resumed.model.load_state_dict(BEST)
        return resumed.train(12, moves=False)

    assert run_threads(2, work) == [[7.0] * 5] * 2


def test_weights_may_be_loaded_right_after_a_checkpoint(tmp_path):
    def work(comm):
        for is_resumed in (False, True):
            job = Job(comm)
            parts = {"optimizer": job.optimizer, "model": job.model}
            with ours.Checkpoints(tmp_path, parts, comm, when=ours.every(8)) as saves:
                if is_resumed:
                    saves.load()
                else:
                    job.train(8)
                    saves.after(8)
        job.model.load_state_dict(BEST)
        return job.train(12, moves=False)

    assert run_threads(2, work) == [[7.0] * 5] * 2


def evaluate_other_weights(job):
    backup = job.backup()
    if job.rank == 0:
        job.model.load_state_dict(BEST)
        job.model.load_state_dict(backup)


def overwrite_and_load_backup(job):
    if job.rank == 0:
        backup = job.backup()
        job.model.weight.data.fill_(7.0)
        job.model.load_state_dict(backup)


def load_and_write_back(job):
    backup = [param.detach().clone() for param in job.model.parameters()]
    job.model.load_state_dict(BEST)
    for param, value in zip(job.model.parameters(), backup, strict=True):
        param.data.copy_(value)


def load_another_model(job):
    nn.Linear(4, 1).load_state_dict(job.model.state_dict())


def go_back_with_the_model_first(job):
    weights, state = job.backup(), copy.deepcopy(job.optimizer.state_dict())
    job.train(5)
    job.model.load_state_dict(weights)
    job.optimizer.load_state_dict(state)


def go_back_with_the_optimizer_first(job):
    weights, state = job.backup(), copy.deepcopy(job.optimizer.state_dict())
    job.train(5)
    job.model.load_state_dict(BEST)
    job.optimizer.load_state_dict(state)
    job.model.load_state_dict(weights)


@pytest.mark.parametrize("method", ["DiLoCo", "streaming"])
@pytest.mark.parametrize(
    "detour",
    [
        evaluate_other_weights,
        overwrite_and_load_backup,
        load_and_write_back,
        load_another_model,
        go_back_with_the_model_first,
        go_back_with_the_optimizer_first,
    ],
)
def test_a_load_that_replaces_nothing_keeps_the_bits(method, detour):
    def work(comm, detour):
        job = Job(comm, method)
        job.train(10)
        detour(job)
        return job.train(10)

    assert run_threads(2, work, detour) == run_threads(2, work, lambda job: None)
