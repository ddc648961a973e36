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
ALL_METHODS = {
    **METHODS,
    "warm-up": lambda inner, model, comm: ours.LocalSGD(
        inner, 4, model=model, comm=comm, warmup_steps=100
    ),
    "AutoSGD": lambda inner, model, comm: ours.AutoSGD(inner, model=model, comm=comm, settings={}),
    "local AutoSGD": lambda inner, model, comm: ours.AutoSGD(
        inner, model=model, comm=comm, settings={0: {"period": 4, "delay": 1}}
    ),
}


class Job:
    def __init__(self, comm, method="DiLoCo"):
        self.rank = comm.rank
        self.model = nn.Linear(4, 1)
        self.model.load_state_dict({name: value * 0 for name, value in BEST.items()})
        inner = torch.optim.SGD(self.model.parameters(), 0.01)
        self.optimizer = ALL_METHODS[method](inner, self.model, comm)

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


@pytest.mark.main
@pytest.mark.parametrize("method", METHODS)
@pytest.mark.parametrize("steps", [8, 9, 11])
@pytest.mark.parametrize("flushes", [False, True])
def test_it_also_stays_where_it_was_copied(method, steps, flushes):
    def work(comm):
        job = Job(comm, method)
        job.train(steps)
        copy_best(job)
        if flushes:
            job.optimizer.flush()
        return job.train(12, moves=False)

    assert run_threads(2, work) == [[7.0] * 5] * 2


def load_best(job):
    job.model.load_state_dict(BEST)


def copy_best(job):
    for param in job.model.parameters():
        param.data.fill_(7.0)


@pytest.mark.main
@pytest.mark.parametrize("method", ["DiLoCo", "tolerant", "streaming", "warm-up", "AutoSGD"])
@pytest.mark.parametrize("hosts", ["3", "2+1"])
@pytest.mark.parametrize("restore", [load_best, copy_best])
@pytest.mark.parametrize("flushes", [False, True])
def test_all_get_the_weights_that_rank_0_has_restored(method, hosts, restore, flushes):
    def work(comm):
        job = Job(comm, method)
        job.train(9)
        if comm.rank == 0:
            restore(job)
        if flushes:
            job.optimizer.flush()
        return job.train(0 if flushes else 12, moves=False)

    assert run_threads(3, work, hosts=hosts) == [[7.0] * 5] * 3


def test_they_also_get_its_load_in_the_local_steps_of_the_tuner():
    def work(comm):
        job = Job(comm, "local AutoSGD")
        job.train(9)
        if comm.rank == 0:
            load_best(job)
        return job.train(12, moves=False)

    assert run_threads(2, work, hosts="1+1") == [[7.0] * 5] * 2


@pytest.mark.parametrize("method", ["warm-up", "AutoSGD"])
def test_a_synchronous_step_ends_with_the_frozen_weights_and_buffers_of_that_load(method):
    def work(comm):
        model = nn.Sequential(nn.Linear(1, 1).requires_grad_(False), nn.BatchNorm1d(1)).eval()
        inner = torch.optim.SGD(model[1].parameters(), 0.0)
        optimizer = ALL_METHODS[method](inner, model, comm)
        best = {name: torch.full_like(value, 7) for name, value in model.state_dict().items()}
        for step in range(3):
            if step == 2 and comm.rank == 0:
                model.load_state_dict(best)
            optimizer.zero_grad()
            model(torch.ones(2, 1)).sum().backward()
            optimizer.step()
        torch.testing.assert_close(dict(model.state_dict()), best)

    run_threads(2, work)


@pytest.mark.parametrize("method", ALL_METHODS)
def test_all_may_load_the_current_weights_of_rank_0(method):
    def work(comm):
        job = Job(comm, method)
        first = comm.collect(job.train(10))[0]
        job.model.load_state_dict(
            {"weight": torch.tensor([first[:4]]), "bias": torch.tensor(first[4:])}
        )
        job.train(12, moves=False)
        job.optimizer.flush()
        return job.values(), first

    ((found, first), (other, _)) = run_threads(2, work, hosts="1+1")
    assert found == other
    # Rank 0 has loaded nothing new, so it keeps the results of running rounds.
    assert found == first or method in ("streaming", "local AutoSGD")


@pytest.mark.parametrize("method", ALL_METHODS)
def test_a_load_on_other_ranks_only_is_refused(method):
    def work(comm):
        job = Job(comm, method)
        job.train(9)
        if comm.rank == 1:
            load_best(job)
        with pytest.raises(MismatchError, match="changed the model on rank 1, but not on rank 0"):
            job.train(12)

    run_threads(2, work, hosts="1+1")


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


def shrink(model, step):
    for param in model.parameters():
        param.data = nn.functional.softshrink(param.data, 0.01)


def shrink_rarely(model, step):
    for param in model.parameters() if step % 7 == 6 else ():
        param.data = nn.functional.softshrink(param.data, 0.05)


def clamp(model, step):
    for param in model.parameters():
        param.data.clamp_(-0.01, 0.01)


def project(model, step):
    for param in model.parameters():
        param.data /= param.data.norm()


def normalize_rarely(model, step):
    if step % 5 == 4:
        model.weight.data = nn.functional.normalize(model.weight.data)


def perturb_and_return(model, step):
    for param in model.parameters():
        param.data.add_(0.05).sub_(0.05)


def swap_and_return(model, step):
    for param in model.parameters() if step % 6 == 5 else ():
        backup = param.data.clone()
        param.data.zero_()
        param.data.copy_(backup)


@pytest.mark.main
@pytest.mark.parametrize("method", ["DiLoCo", "SlowMo", "streaming", "warm-up"])
@pytest.mark.parametrize(
    "write",
    [shrink, shrink_rarely, clamp, project, normalize_rarely, perturb_and_return, swap_and_return],
)
def test_writes_that_belong_to_a_method_keep_the_bits_of_an_unwatched_training(method, write):
    def work(comm, is_watched):
        model = nn.Linear(16, 16)
        generator = torch.Generator().manual_seed(0)
        for param in model.parameters():
            param.data.uniform_(-0.3, 0.3, generator=generator)
        optimizer = ALL_METHODS[method](torch.optim.SGD(model.parameters(), 0.01), model, comm)
        if not is_watched:
            optimizer._stages.detach("writes")
        for step, x in enumerate(torch.randn(30, 4, 16, generator=generator) + comm.rank):
            optimizer.zero_grad()
            (model(x) - x).square().mean().backward()
            optimizer.step()
            write(model, step)
        optimizer.flush()
        return model.weight.tolist()

    assert run_threads(2, work, True) == run_threads(2, work, False)


def test_so_does_a_moving_average_that_is_swapped_in_for_a_flush():
    def work(comm, is_watched):
        job = Job(comm)
        if not is_watched:
            job.optimizer._stages.detach("writes")
        job.train(10)
        backup = [param.detach().clone() for param in job.model.parameters()]
        copy_best(job)
        job.optimizer.flush()
        for param, values in zip(job.model.parameters(), backup, strict=True):
            param.data.copy_(values)
        return job.train(10)

    assert run_threads(2, work, True) == run_threads(2, work, False)
