"""``PostLocalSGDOptimizer`` keeps the workers equal in its averager's warm-up."""

import numpy as np
import pytest

from localsgd import (
    Arena,
    GradientStage,
    PeriodicModelAverager,
    PostLocalSGDOptimizer,
    average_parameters,
    optim,
    run_threads,
)

pytestmark = pytest.mark.main

WARMUP = 5


class Descent:
    def __init__(self, w):
        self.param_groups = [{"params": [w]}]

    def step(self, grad):
        self.param_groups[0]["params"][0] -= 0.5 * grad


class Training:
    """SGD with a rate of 0.5, built in or the program's own."""

    def __init__(self, comm, is_builtin, *, is_wrapped=True):
        self.is_builtin = is_builtin
        self.params = Arena(np.zeros(3), comm) if is_builtin else [np.zeros(3)]
        self.w = self.params.flat if is_builtin else self.params[0]
        self.averager = PeriodicModelAverager(4, WARMUP, comm)
        self.optimizer = optim.SGD(self.params, lr=0.5) if is_builtin else Descent(self.w)
        if is_wrapped:
            self.optimizer = PostLocalSGDOptimizer(self.optimizer, self.averager)

    def step(self, grad):
        if self.is_builtin:
            self.params.grad.flat += grad
            self.optimizer.step()
        else:
            self.optimizer.step(grad)


@pytest.mark.parametrize("is_builtin", [True, False])
def test_the_warm_up_is_synchronous_sgd_without_rounds(workers, is_builtin):
    def body(comm):
        training = Training(comm, is_builtin)
        for step in range(1, WARMUP + 1):
            training.step(training.w - 2 * comm.rank)
            assert training.w == pytest.approx((comm.size - 1) * (1 - 0.5**step))
            assert len({values.tobytes() for values in comm.gather(training.w)}) == 1
        assert training.averager.rounds == 0
        training.step(np.zeros(3))
        calls = comm.traffic.calls
        training.step(np.zeros(3))
        assert comm.traffic.calls == calls

    workers.run(body)


@pytest.mark.parametrize("is_builtin", [True, False])
def test_a_program_that_averages_its_gradients_keeps_its_bits(workers, is_builtin):
    """The reference calls the averager itself, which has no part in the warm-up."""

    def train(comm, is_wrapped):
        training = Training(comm, is_builtin, is_wrapped=is_wrapped)
        random = np.random.default_rng(comm.rank)
        for step in range(WARMUP + 6):
            grad = training.w - random.normal(size=3)
            if step < WARMUP:
                average_parameters(grad, comm)
            training.averager.record_samples(int(random.integers(1, 100)))
            training.step(grad)
            if not is_wrapped:
                training.averager.average_parameters(training.params)
        return training.w.tolist()

    def body(comm):
        assert train(comm, True) == train(comm, False)

    workers.run(body)


@pytest.mark.parametrize("is_builtin", [True, False])
@pytest.mark.parametrize("way", ["no samples", "skips", "out of data"])
def test_a_worker_without_a_gradient_follows_the_other(is_builtin, way):
    def work(comm):
        training = Training(comm, is_builtin)
        with training.optimizer.uneven():
            for _ in range(0 if comm.rank and way == "out of data" else 3):
                training.averager.record_samples(0 if comm.rank and way == "no samples" else 8)
                if comm.rank and way == "skips":
                    training.optimizer.skip_step()
                else:
                    training.step(training.w - 8 - comm.rank)
                assert training.w[0] == 8 - 8 * 0.5**training.averager.step
        return training.w[0]

    assert run_threads(2, work) == [7, 7]


def test_adam_gets_the_mean_gradient_as_from_a_stage():
    def work(comm, has_stage):
        params = Arena(np.zeros(2), comm)
        stage = GradientStage() if has_stage else None
        averager = PeriodicModelAverager(4, WARMUP)
        training = PostLocalSGDOptimizer(optim.Adam(params, lr=0.1), averager, gradients=stage)
        for _ in range(WARMUP + 3):
            params.grad.flat += params.flat + 1 - 3 * comm.rank
            training.step()
        return params.flat.tolist()

    assert run_threads(2, work, False) == run_threads(2, work, True)
