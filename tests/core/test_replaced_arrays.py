"""A numpy program restores its best weights between two steps."""

import numpy as np
import pytest

from localsgd import (
    Arena,
    AutoSGD,
    DiLoCo,
    LocalSGD,
    MismatchError,
    PeriodicModelAverager,
    PostLocalSGDOptimizer,
    SlowMo,
    StreamingDiLoCo,
    optim,
    outer,
    run_threads,
)

pytestmark = pytest.mark.main

SYNCHRONOUS = {
    "warm-up": lambda inner: LocalSGD(inner, 4, warmup_steps=100),
    "AutoSGD": lambda inner: AutoSGD(inner, settings={}),
    "2 bits": lambda inner: AutoSGD(inner, settings={0: {"bits": 2}}),
}
METHODS = {
    "DiLoCo": lambda inner: DiLoCo(inner, 4),
    "SlowMo": lambda inner: SlowMo(inner, 4),
    "streaming": lambda inner: StreamingDiLoCo(inner, 4, fragments=2, delay=1),
    **SYNCHRONOUS,
}


class Job:
    def __init__(self, comm, method):
        self.rank = comm.rank
        self.params = Arena({"w": np.zeros((4, 4)), "b": np.zeros(4)}, comm)
        self.training = METHODS[method](optim.SGD(self.params, lr=0.01))

    def train(self, steps, *, moves=True):
        for _ in range(steps):
            self.params.grad.flat[...] = moves * (self.params.flat - 10 - self.rank)
            self.training.step()
        return set(self.params.flat.tolist())


@pytest.mark.parametrize("method", METHODS)
@pytest.mark.parametrize("steps", [8, 9, 11])
@pytest.mark.parametrize("ranks", [{0}, {0, 1, 2}])
def test_all_workers_stay_at_the_restored_weights(method, steps, ranks):
    def work(comm):
        job = Job(comm, method)
        job.train(steps)
        if comm.rank in ranks:
            job.params.flat[...] = 7
        return job.train(12, moves=False)

    assert run_threads(3, work, hosts="2+1") == [{7.0}] * 3


@pytest.mark.parametrize("method", SYNCHRONOUS)
def test_synchronous_steps_refuse_weights_that_only_another_rank_has_restored(method):
    def work(comm):
        job = Job(comm, method)
        job.train(9)
        if comm.rank == 1:
            job.params.flat[...] = 7
        with pytest.raises(MismatchError, match="replaced those of worker 1, and not those of"):
            job.train(1)

    run_threads(2, work, hosts="1+1")


@pytest.mark.parametrize("steps_before_saving", [0, 1])
def test_a_state_remembers_the_write(steps_before_saving):
    def work(comm):
        job = Job(comm, "DiLoCo")
        job.train(9)
        job.params.flat[...] = 7
        job.train(steps_before_saving, moves=False)
        resumed = Job(comm, "DiLoCo")
        resumed.training.load_state_dict(job.training.state_dict())
        resumed.params.flat[...] = 7
        return resumed.train(12, moves=False)

    assert run_threads(2, work) == [{7.0}] * 2


class Descent:
    def __init__(self, params):
        self.param_groups = [{"params": params}]

    def step(self, target):
        for param in self.param_groups[0]["params"].values():
            param -= 0.01 * (param - target)


def test_so_does_a_program_with_its_own_optimizer():
    def work(comm):
        params = {"w": np.zeros((4, 4)), "b": np.zeros(4)}
        averager = PeriodicModelAverager(4, comm=comm, outer=outer.SGD(0.7, momentum=0.9))
        training = PostLocalSGDOptimizer(Descent(params), averager)
        for step in range(22):
            for param in params.values() if step == 10 else ():
                param[...] = 7
            training.step(7 if step >= 10 else 10 + comm.rank)
        return set(params["w"].flat)

    assert run_threads(2, work) == [{7.0}] * 2
