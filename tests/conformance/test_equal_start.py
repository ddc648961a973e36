"""Workers never train on from different weights where a method needs equal ones."""

from copy import deepcopy

import numpy as np
import pytest

from localsgd import (
    Arena,
    AutoSGD,
    DiLoCo,
    LocalSGD,
    LowRankAverager,
    MismatchError,
    ModelAverager,
    PeriodicModelAverager,
    PostLocalSGDOptimizer,
    StreamingAverager,
    Workers,
    every,
    optim,
    outer,
    run_threads,
)

pytestmark = pytest.mark.main


def with_outer(comm, **start):
    return ModelAverager(every(2, **start), comm, outer=outer.SGD(0.7, momentum=0.9))


def streaming(comm):
    return StreamingAverager(4, 2, comm, delay=1, outer=outer.SGD(0.5))


@pytest.mark.parametrize(
    "make", [with_outer, streaming, lambda comm: LowRankAverager(every(2), comm=comm, rank=1)]
)
def test_an_anchor_of_unequal_workers_is_refused_in_the_first_step(workers, make):
    def body(comm):
        params = {"w": np.zeros(4), "b": np.zeros(1000)}
        params["b"][7] = comm.rank == 1
        if make is streaming:
            params = Arena(params, comm, start="keep")
        averager = make(comm)
        averager.begin(params)
        if comm.size > 1:
            with pytest.raises(MismatchError, match="equal parameters, but 'b' differs"):
                averager.average_parameters(params)
            assert averager.step == averager.rounds == 0

    workers.run(body)


SYNCHRONOUS = [
    lambda inner: AutoSGD(inner, settings={}),
    lambda inner: LocalSGD(inner, 4, warmup_steps=3),
    lambda inner: PostLocalSGDOptimizer(inner, PeriodicModelAverager(4, 3, inner.arenas[0].comm)),
]


@pytest.mark.parametrize("wrap", [*SYNCHRONOUS, lambda inner: DiLoCo(inner, 4)])
def test_weights_that_only_rank_0_has_loaded_are_refused(workers, wrap):
    def body(comm):
        params = Arena({"w": np.zeros(1000)}, comm)
        training = wrap(optim.SGD(params, lr=0.1))
        if comm.rank == 0:
            params["w"][7] = 1
        if comm.size > 1:
            with pytest.raises(MismatchError, match="'w' differs"):
                training.step()
            assert training.steps == 0

    workers.run(body)


def test_all_ranks_refuse_if_one_part_of_the_model_differs():
    def work(comm):
        workers = Workers.of(2, comm)
        w = np.full(2 + workers.part, float(comm.rank == 3))
        averager = with_outer(workers)
        averager.begin(w)
        with pytest.raises(MismatchError, match="equal parameters"):
            averager.average_parameters(w)

    run_threads(4, work)


@pytest.mark.parametrize(
    "calls",
    [
        "begin load",
        "load begin",
        "begin reset begin",
        "begin flush",
        "flush",
        "step begin",
        "begin equalize begin",
        "synchronous begin",
    ],
)
def test_unequal_weights_that_do_not_become_the_anchor_are_accepted(calls):
    """Without steps, workers must stay at their mean."""

    def work(comm):
        earlier = with_outer(comm)
        earlier.begin(np.full(4, 0.5))
        w = np.full(4, float(comm.rank))
        averager = with_outer(comm, synchronous_steps=int("synchronous" in calls))
        actions = {
            "begin": lambda: averager.begin(w),
            "load": lambda: averager.load_state_dict(earlier.state_dict()),
            "reset": averager.reset,
            "flush": lambda: averager.flush(w),
            "step": lambda: setattr(averager, "step", 7),
            "equalize": lambda: w.fill(0.5),
            "synchronous": lambda: None,
        }
        for call in calls.split():
            actions[call]()
        for _ in range(4):
            averager.average_parameters(w)
        return w.tolist()

    assert run_threads(2, work) == [[0.5] * 4] * 2


@pytest.mark.parametrize(
    ("optimizer", "difference"), [(None, 1), (outer.SGD(1.0), 1), (outer.SGD(0.5), 1e-15)]
)
def test_a_plain_mean_takes_any_start_and_rounding_is_no_difference(optimizer, difference):
    def work(comm):
        w = np.full(4, 1.0 + difference * comm.rank)
        averager = ModelAverager(every(1), outer=optimizer)
        averager.begin(w)
        averager.average_parameters(w)
        return w[0]

    assert run_threads(2, work) == [pytest.approx(1 + difference / 2)] * 2


@pytest.mark.parametrize("wrap", SYNCHRONOUS)
@pytest.mark.parametrize("way", ["before the arena", "on all", "flush", "resume"])
def test_pretrained_weights_may_reach_the_workers_in_any_way(wrap, way):
    def work(comm):
        w = np.full(2, 1.0 if comm.rank == 0 and way == "before the arena" else 0.0)
        params = Arena({"w": w}, comm)
        training = wrap(optim.SGD(params, lr=0.5))
        if way in ("on all", "resume"):
            params["w"] = np.ones(2)
        if way == "flush":
            params["w"] = np.full(2, 2.0 * comm.rank)
            comm.allreduce(params.flat, "mean")
            training.flush()
        if way == "resume":
            training.step()
            state = training.state_dict()
            training = wrap(optim.SGD(params, lr=0.5))
            training.load_state_dict(state)
        params.grad["w"] += 2 * comm.rank
        training.step()
        return params["w"].tolist()

    assert run_threads(2, work) == [[0.5, 0.5]] * 2


@pytest.mark.parametrize("calls", ["begin load begin", "load begin begin"])
def test_begin_after_a_load_keeps_the_momentum(workers, calls):
    def train(comm, w, averager):
        for _ in range(5):
            w -= 0.1 * (w - 1 - comm.rank)
            averager.average_parameters([w])
        return w.tolist()

    def body(comm):
        w, averager = np.zeros(2), with_outer(comm)
        averager.begin([w])
        saved = train(comm, w, averager), deepcopy(averager.state_dict())
        expected = train(comm, w, averager)
        w, averager = np.zeros(2), with_outer(comm)
        for call in calls.split():
            if call == "load":
                w[:] = saved[0]
                averager.load_state_dict(saved[1])
            else:
                averager.begin([w])
        assert train(comm, w, averager) == expected

    workers.run(body)
