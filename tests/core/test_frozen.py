"""Nothing moves a frozen parameter. ``situations.py`` checks what happens to the others."""

from __future__ import annotations

from functools import partial

import numpy as np
import pytest

from localsgd import (
    Arena,
    ModelAverager,
    PostLocalSGDOptimizer,
    SparseAverager,
    StreamingAverager,
    Survival,
    Workers,
    codecs,
    every,
    gossip,
    optim,
    outer,
    run_threads,
)
from support.watchdog import WAIT_S

pytestmark = pytest.mark.main


def nesterov():
    return outer.SGD(0.7, momentum=0.9, nesterov=True)


periodic = partial(ModelAverager, every(2))
AVERAGERS = {
    "Int8": lambda comm: periodic(comm, outer=nesterov(), compress=codecs.Int8()),
    "Sign": lambda comm: periodic(comm, compress=codecs.Sign()),
    "weight decay": lambda comm: periodic(comm, outer=outer.using(optim.AdamW, lr=0.1)),
    "streaming": lambda comm: StreamingAverager(
        2, 2, comm, delay=1, outer=nesterov(), compress=codecs.TwoBit()
    ),
    "sparse": lambda comm: SparseAverager(every(2), codecs.Sign(), comm),
    "CHOCO": lambda comm: gossip.ChocoAverager(every(2), gossip.ring(), codecs.Sign(), 0.3, comm),
}


def made(comm, name):
    params = Arena({"head": np.zeros(3), "body": np.ones(9), "bias": np.zeros(2)}, comm)
    return params, PostLocalSGDOptimizer(optim.SGD(params, lr=0.1), AVERAGERS[name](comm))


def train(params, training, steps, seed):
    for _ in range(steps):
        random = np.random.default_rng([seed, training.averager.step])
        params.grad.flat[:] = random.normal(size=params.flat.size)
        training.step()


@pytest.mark.parametrize("trained", [["head", "bias"], []], ids=["body", "all"])
@pytest.mark.parametrize("before", [0, 3])
@pytest.mark.parametrize("name", AVERAGERS)
def test_a_frozen_parameter_keeps_its_bits(name, before, trained):
    def work(comm):
        params, training = made(comm, name)
        train(params, training, before, comm.rank)
        training.param_groups[0]["params"] = list(trained)
        train(params, training, 1, comm.rank)
        frozen, head = params["body"].copy(), params["head"].copy()
        train(params, training, 7, comm.rank)
        training.flush()
        assert (params["body"] == frozen).all() and (before or (frozen == 1).all())
        assert (training.averager.mean_of(params)["body"] == frozen).all()
        assert (params["head"] != head).any() == bool(trained)
        return params.flat.tolist()

    first, second = run_threads(2, work, hosts="1+1")
    assert first == second


def test_a_frozen_parameter_is_not_sent():
    def work(comm, trained):
        params = Arena({"head": np.zeros(100), "body": np.zeros(10_000)}, comm)
        averager = periodic(comm, outer=nesterov())
        training = PostLocalSGDOptimizer(optim.SGD(params, lr=0.1), averager)
        training.param_groups[0]["params"] = trained
        train(params, training, 2, comm.rank)
        return averager.traffic.sent

    assert run_threads(2, work, ["head"], hosts="1+1") == [800] * 2


@pytest.mark.parametrize("name", ["Int8", "streaming"])
def test_a_state_from_before_freezing_unfreezes(name):
    def work(comm, goes_back):
        params, training = made(comm, name)
        train(params, training, 4, comm.rank)
        values, saved = params.flat.copy(), training.state_dict()
        if goes_back:
            training.param_groups[0]["params"] = ["head"]
            train(params, training, 3, comm.rank)
            params.flat[:] = values
            training.load_state_dict(saved)
        train(params, training, 5, comm.rank)
        return params.flat.tolist()

    assert run_threads(2, work, True, hosts="1+1") == run_threads(2, work, False, hosts="1+1")


def test_a_state_with_arrays_for_frozen_parameters_loads():
    """Earlier releases saved them. They stay in the rounds, as if their rate were 0."""

    def work(comm, is_earlier):
        params, training = made(comm, "Int8")
        train(params, training, 4, comm.rank)
        saved = training.state_dict()
        saved["averager"]["frozen"] = ["body"] * is_earlier
        training = PostLocalSGDOptimizer(optim.SGD(params, lr=0.1), AVERAGERS["Int8"](comm))
        training.load_state_dict(saved)
        groups = training.param_groups
        groups[0]["params"] = ["head", "bias"]
        if not is_earlier:
            groups.append({**groups[0], "params": ["body"], "lr": 0.0})
        train(params, training, 5, comm.rank)
        return params.flat.tolist()

    assert run_threads(2, work, True, hosts="1+1") == run_threads(2, work, False, hosts="1+1")


@pytest.mark.parametrize("name", ["weight decay", "streaming", "sparse"])
def test_a_worker_joins_after_the_others_have_frozen_a_parameter(name):
    def work(comm):
        is_lost = comm.rank == 1 and not comm.joining
        params, training = made(comm, name)
        survival = Survival(training)
        if not survival.joined:
            train(params, training, 2, comm.rank)
            training.param_groups[0]["params"] = ["head", "bias"]
            train(params, training, 2, comm.rank)
        if is_lost:
            raise KeyError
        frozen = params["body"].copy()
        while not survival.lost or comm.size < 3:
            train(params, training, 1, comm.rank)
        train(params, training, 4, comm.rank)
        training.flush()
        assert (params["body"] == frozen).all()
        return params.flat.tolist()

    found = run_threads(3, work, fault_tolerant=True, respawn=True, deadline_s=WAIT_S)
    assert found == [found[0]] * 3


@pytest.mark.parametrize("name", ["Sign", "weight decay", "sparse"])
def test_a_parameter_without_an_optimizer_is_refused_if_rounds_would_move_it(name):
    def work(comm):
        params = Arena({"head": np.zeros(3), "body": np.ones(9)}, comm)
        training = PostLocalSGDOptimizer(
            optim.SGD(params.subset("head"), lr=0.1), AVERAGERS[name](comm)
        )
        with pytest.raises(ValueError, match=r"no optimizer trains 'body'.* another Arena"):
            training.step()

    run_threads(2, work, hosts="1+1")


@pytest.mark.parametrize(
    ("name", "hosts", "way"),
    [
        ("Int8", "1+1", "unlisted"),
        ("Sign", "2", "unlisted"),
        ("weight decay", "1+1", "another arena"),
        ("weight decay", "1+1", "frozen"),
        ("weight decay", "1+1", "a rate of 0"),
        ("Sign", "1+1", "thawed"),
    ],
)
def test_a_parameter_that_does_not_train_is_accepted_otherwise(name, hosts, way):
    def work(comm):
        arrays = {"head": np.zeros(3), "body": np.ones(9)}
        params = Arena({"head": arrays["head"]} if way == "another arena" else arrays, comm)
        inner = optim.SGD(params.subset("head"), lr=0.1)
        if way in ("frozen", "a rate of 0", "thawed"):
            inner.add_param_group({"params": params.subset("body"), "lr": 0.0})
        if way in ("frozen", "thawed"):
            inner.param_groups[1]["params"] = []
        training = PostLocalSGDOptimizer(inner, AVERAGERS[name](comm))
        train(params, training, 4, comm.rank)
        if way in ("unlisted", "frozen", "thawed"):
            assert (params["body"] == 1).all()
        if way == "thawed":
            inner.param_groups[1]["params"] = ["body"]
        train(params, training, 2, comm.rank)
        return training.rounds

    assert run_threads(2, work, hosts=hosts) == [3, 3]


def test_only_one_part_of_a_worker_has_a_frozen_parameter_from_the_start():
    def work(comm, ranks):
        workers = Workers.of(ranks, comm)
        params, training = made(workers, "weight decay")
        if workers.part == 0:
            training.param_groups[0]["params"] = ["head", "bias"]
        train(params, training, 4, workers.rank)
        return params.flat.tolist()

    assert run_threads(4, work, 2)[::2] == run_threads(2, work, 1)
