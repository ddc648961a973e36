"""Calls at unusual moments, and with a program's own classes."""

from copy import deepcopy

import numpy as np
import pytest

from localsgd import (
    Arena,
    AutoSGD,
    ModelAverager,
    PostLocalSGDOptimizer,
    every,
    optim,
    outer,
    run_threads,
    solo,
)
from localsgd.averagers import StreamingAverager
from localsgd.simulate import simulate
from support.workers import filled

pytestmark = pytest.mark.main


def test_streaming_has_a_mean_before_its_first_step():
    def work(comm):
        means = StreamingAverager(2, 1, comm).mean_of(filled(comm, comm.rank))
        return [value for mean in means.values() for value in mean.flat]

    assert run_threads(2, work) == [[0.5] * 3] * 2


def test_a_running_round_can_be_applied_right_after_loading():
    def work(comm):
        first, second = (StreamingAverager(2, 1, comm, delay=1) for _ in range(2))
        arena = filled(comm, 0)
        first.begin(arena)
        for _ in range(2):
            arena.flat[:] += comm.rank
            first.average_parameters(arena)
        second.load_state_dict(deepcopy(first.state_dict()))
        assert arena.flat[0] == 2 * comm.rank
        second.land(arena)
        return arena.flat[0]

    assert run_threads(2, work) == [1, 1]


@pytest.mark.parametrize("delay", [0, 1])
def test_the_round_of_a_fragment_changes_nothing_if_all_steps_were_skipped(delay):
    def work(comm):
        averager = StreamingAverager(2, 1, comm, delay=delay, outer=outer.SGD(1.0))
        arena = filled(comm, 0)
        averager.begin(arena)
        for _ in range(3):
            arena.flat[:] += 1 + comm.rank
            averager.record_samples(1)
            averager.counting.take_back()
            averager.average_parameters(arena)
        return arena.flat[0]

    assert run_threads(2, work) == [3, 6]


@pytest.mark.parametrize(("samples", "wanted"), [(2, [0, 0]), (0, [0, 1])])
def test_a_flag_that_is_read_later_takes_back_the_samples_of_its_step(samples, wanted):
    """Rank 1 skips both steps. If rank 0 has no samples, it does too, and there is no mean."""

    def work(comm):
        averager = ModelAverager(every(2), comm)
        arena = filled(comm, comm.rank)
        for _ in range(2):
            averager.record_samples(samples)
            averager.counting.take_back(np.bool_(comm.rank or not samples))
            averager.average_parameters(arena)
        return arena.flat[0]

    assert run_threads(2, work) == wanted


def test_samples_count_if_their_step_turns_out_to_be_the_first_local_one():
    def work(comm):
        params = Arena({"w": np.zeros((64, 64), np.float32)}, comm)
        training = AutoSGD(optim.AdamW(params, lr=0.1), synchronous=False)
        training.record_samples(1 + 2 * comm.rank)
        training.step()
        assert training.setting.period
        params.flat[:] = comm.rank
        return training.averager.mean_of(params)["w"][0, 0]

    run = simulate(work, workers=2, network="wan=1kbit/s,1ms", step_time_s=1)
    assert [*run.results] == [3 / 4] * 2


class OwnOptimizer:
    def __init__(self):
        self.param_groups = [{"params": [np.zeros(1)]}]
        self.grad = 1

    def step(self):
        self.param_groups[0]["params"][0] -= self.grad

    def zero_grad(self):
        self.grad = 0


def test_a_skipped_step_discards_the_gradients_of_a_programs_optimizer():
    inner = OwnOptimizer()
    PostLocalSGDOptimizer(inner, ModelAverager(every(2), solo())).skip_step()
    assert inner.grad == 0


def test_the_state_of_a_programs_averager_is_saved():
    class OwnAverager(ModelAverager):
        def state_dict(self):
            return {**super().state_dict(), "own": 7}

    training = PostLocalSGDOptimizer(OwnOptimizer(), OwnAverager(every(2), solo()))
    assert training.state_dict()["averager"]["own"] == 7
