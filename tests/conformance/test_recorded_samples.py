"""Samples that a program records once never fall back to equal weights."""

from itertools import count

import numpy as np
import pytest

from localsgd import (
    Arena,
    AutoSGD,
    HierarchicalModelAverager,
    LocalSGD,
    MismatchError,
    ModelAverager,
    PostLocalSGDOptimizer,
    ProportionalAverager,
    StreamingDiLoCo,
    every,
    optim,
    run_threads,
)

pytestmark = pytest.mark.main


def sgd(comm):
    return optim.SGD(Arena({"w": np.zeros(1), "b": np.zeros(1)}, comm), lr=1.0)


@pytest.mark.parametrize(
    ("wrap", "steps"),
    [
        (lambda inner, comm: LocalSGD(inner, 4), 7),
        (lambda inner, comm: LocalSGD(inner, 4, warmup_steps=9), 1),
        (lambda inner, comm: AutoSGD(inner, settings={}), 1),
        (lambda inner, comm: StreamingDiLoCo(inner, 4, fragments=2, delay=0), 5),
    ],
)
def test_samples_from_before_the_loop_are_refused_in_the_second_average(workers, wrap, steps):
    def body(comm):
        training = wrap(sgd(comm), comm)
        training.record_samples(100 + comm.rank)
        for _ in range(steps):
            training.step()
        with pytest.raises(ValueError, match=r"record_samples\(\) only weights the next average"):
            training.step()

    workers.run(body)


def test_they_do_not_fall_back_to_weights_by_steps_either():
    def work(comm):
        training = PostLocalSGDOptimizer(sgd(comm), ProportionalAverager(2, clock=count().__next__))
        training.averager.record_samples(5)
        for _ in range(3):
            training.step()
        with pytest.raises(ValueError, match="only weights the next average"):
            training.step()

    run_threads(2, work)


def test_all_workers_get_the_error_if_only_one_stops_recording():
    def work(comm):
        training = LocalSGD(sgd(comm), 1)
        training.record_samples(1)
        training.step()
        if comm.rank:
            training.record_samples(1)
        with pytest.raises(MismatchError, match="without record_samples"):
            training.step()

    run_threads(2, work)


@pytest.mark.parametrize(
    "way", ["each step", "each period", "flush", "no samples", "skips", "goes back", "uneven"]
)
def test_weighted_rounds_are_accepted(way):
    """Worker 1 moves by 4 in each step, and has three quarters of the samples."""

    def work(comm):
        training = LocalSGD(sgd(comm), 2)
        (params,) = training.optim.arenas
        start = training.state_dict()

        def step():
            if way != "each period" or training.averager.is_due():
                training.record_samples(comm.rank if way == "no samples" else 1 + 2 * comm.rank)
            params.grad["w"] -= 4 * comm.rank
            training.step()

        step()
        step()
        if way == "flush":
            training.flush()
            training.mean()
        elif way == "skips":
            training.skip_step()
            training.skip_step()
        elif way == "goes back":
            training.load_state_dict(start)
            training.step()
            training.step()
        elif way == "uneven":
            with training.uneven():
                for _ in range(4 * comm.rank):
                    training.record_samples(1)
                    training.step()
        step()
        step()
        return params["w"].item()

    assert run_threads(2, work) == [16 if way == "no samples" else 12] * 2


def test_a_hierarchy_may_weight_only_its_rounds_of_all_workers():
    def work(comm):
        w = np.full(1, 4.0 * (comm.rank // 2))
        averager = HierarchicalModelAverager({1: 2, 3: 4})
        for _ in range(7):
            if averager.rule.next_group() is comm:
                averager.record_samples(1 + 2 * (comm.rank // 2))
            averager.average_parameters(w)
        return w.item()

    assert run_threads(4, work) == [3] * 4


def test_a_program_may_start_recording_late():
    def work(comm):
        w = np.zeros(1)
        averager = ModelAverager(every(1))
        for step in range(4):
            w += 4 * comm.rank
            if step >= 2:
                averager.record_samples(1 + 2 * comm.rank)
            averager.average_parameters(w)
        return w.item()

    assert run_threads(2, work) == [2 + 2 + 3 + 3] * 2
