"""Arrays that a program has dropped are freed without the garbage collector."""

from weakref import ref

import numpy as np

from localsgd import Arena, PeriodicModelAverager, run_threads
from support.sweeping import without_collecting


def test_an_arena_does_not_keep_the_arrays_that_it_has_copied():
    def work(comm):
        weights = np.ones(3)
        original = ref(weights)
        params = Arena({"w": weights}, comm=comm)
        del weights
        return original() is None and params["w"].tolist() == [1, 1, 1]

    with without_collecting():
        assert run_threads(1, work) == [True]


def test_a_loop_with_new_arrays_in_each_step_does_not_pile_up_models():
    def work(comm):
        averager = PeriodicModelAverager(period=2, comm=comm)
        weights = np.zeros(3)
        models = []
        for _ in range(20):
            weights = weights + comm.rank
            models.append(ref(weights))
            averager.average_parameters([weights])
        return sum(model() is not None for model in models[:-1])

    with without_collecting():
        assert run_threads(2, work) == [0, 0]
