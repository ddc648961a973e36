"""Samplers and buffers without ``comm``, in a training of fewer workers than the job has."""

from itertools import islice

import numpy as np
import pytest

from localsgd import (
    Arena,
    Buffers,
    HierarchicalModelAverager,
    LocalSGD,
    ModelAverager,
    ShardSampler,
    every,
    optim,
    run_threads,
    solo,
)

pytestmark = pytest.mark.main


def training_of(group, **options):
    return LocalSGD(optim.SGD(Arena({"w": np.zeros(1)}, group), lr=0.1), 4, **options)


def sampler_of(**options):
    return ShardSampler(64, 4, seed=0, **options)


def train(training, batches):
    """The number of samples that this worker has trained on."""
    count = 0
    for batch in batches:
        training.step()
        count += len(batch)
    return count


@pytest.mark.parametrize("folds", [2, 4])
@pytest.mark.parametrize("is_pretrained", [False, True])
def test_the_first_step_of_a_fold_refuses_a_sampler_of_all_workers(folds, is_pretrained):
    def work(comm):
        sampler, of_all = sampler_of(), training_of(comm) if is_pretrained else None
        if is_pretrained:
            train(of_all, sampler)
        training = training_of(comm.split(comm.rank % folds))
        with pytest.raises(ValueError, match=r"ShardSampler was made without comm="):
            train(training, sampler)
        assert training.steps == 0

    run_threads(4, work)


def test_a_bare_averager_refuses_it_too():
    def work(comm):
        averager = ModelAverager(every(4), comm.split(comm.rank % 2))
        for _ in sampler_of():
            averager.average_parameters(np.zeros(1))

    with pytest.raises(ValueError, match="has 2 of the 4 ranks"):
        run_threads(4, work)


def evaluating(fold, count):
    evaluation = sampler_of()
    for batch in sampler_of(comm=fold):
        assert [*islice(evaluation, count)]
        yield batch


def after_a_run_of_all(comm, fold):
    train(training_of(comm), sampler_of())
    return train(training_of(fold), sampler_of(comm=fold))


def after_a_pass_of_all(comm, fold):
    assert [*sampler_of()]
    return train(training_of(fold), [range(4)] * 8)


def through(*averagers):
    count = 0
    for batch in sampler_of():
        count += len(batch)
        for averager in averagers:
            averager.average_parameters(np.zeros(1))
    return count


def levels(comm, fold):
    return [ModelAverager(every(2), fold), ModelAverager(every(4), comm)]


CORRECT = {
    "the fold's group": (lambda _, fold: train(training_of(fold), sampler_of(comm=fold)), 32),
    "all on purpose": (lambda comm, fold: train(training_of(fold), sampler_of(comm=comm)), 16),
    "a chosen shard": (lambda _, fold: train(training_of(fold), sampler_of(rank=0, size=1)), 64),
    "a copy of the world": (lambda comm, _: train(training_of(comm.split(0)), sampler_of()), 16),
    "a private model": (lambda *_: train(training_of(solo()), sampler_of()), 16),
    "evaluation by all": (lambda _, fold: train(training_of(fold), evaluating(fold, 99)), 32),
    "on one batch": (lambda _, fold: train(training_of(fold), evaluating(fold, 1)), 32),
    "after a run of all": (after_a_run_of_all, 32),
    "after a pass of all": (after_a_pass_of_all, 32),
    "a hierarchy": (lambda *_: through(HierarchicalModelAverager({2: 2, 4: 4})), 16),
    "levels, smallest first": (lambda comm, fold: through(*levels(comm, fold)), 16),
    "levels, largest first": (lambda comm, fold: through(*levels(comm, fold)[::-1]), 16),
}


@pytest.mark.parametrize("name", CORRECT)
def test_a_sampler_that_fits_its_training_is_accepted(name):
    program, samples = CORRECT[name]
    assert run_threads(4, lambda comm: program(comm, comm.split(comm.rank % 2))) == [samples] * 4


def test_a_fold_refuses_buffers_that_have_the_values_of_another():
    def work(comm):
        buffers = Buffers({"mean": np.full(1, 5.0 * (comm.rank % 2))})
        with pytest.raises(ValueError, match="Buffers were made without comm="):
            training_of(comm.split(comm.rank % 2), buffers=buffers)

    run_threads(4, work)


def zeros_then(values):
    buffers = Buffers({"mean": np.zeros(1)})
    buffers["mean"] = values["mean"]
    return buffers


@pytest.mark.parametrize(
    ("make", "expected"),
    [
        (lambda values, comm, fold: Buffers(values, comm=fold), [0, 5, 0, 5]),
        (lambda values, comm, fold: Buffers(values, start="keep"), [0, 5, 0, 5]),
        (lambda values, comm, fold: Buffers(values, {"mean": "keep"}), [0, 5, 0, 5]),
        (lambda values, comm, fold: zeros_then(values), [0, 5, 0, 5]),
        (lambda values, comm, fold: Buffers(values, comm=comm), [0, 0, 0, 0]),
    ],
)
def test_a_fold_accepts_buffers_that_start_as_the_program_has_asked(make, expected):
    def work(comm):
        fold = comm.split(comm.rank % 2)
        buffers = make({"mean": np.full(1, 5.0 * (comm.rank % 2))}, comm, fold)
        train(training_of(fold, buffers=buffers), [()] * 8)
        return buffers["mean"].item()

    assert run_threads(4, work) == expected
