"""Gradients in 4 and 2 bits are the formula, with the same bits on all ranks."""

import numpy as np
import pytest

from localsgd import Arena, AutoSGD, optim
from support.rounded_gradients import assert_formula, gradient_of, mean_by_hand

pytestmark = pytest.mark.main

# The messages of the last are too long for MPI to send at once.
SHAPES = {"matrix": (40, 37), "vector": (11,), "long": (40_000,)}


def test_a_step_follows_the_weighted_mean_of_the_rounded_means_of_hosts(workers):
    def body(comm):
        params = Arena({name: np.zeros(shape, "f4") for name, shape in SHAPES.items()}, comm)
        settings = {0: {"bits": 4}, 1: {"bits": 2}}
        optimizer = AutoSGD(optim.SGD(params, lr=1), comm=comm, settings=settings)
        ranks = range(comm.size)
        only_first = [int(rank == 0) for rank in ranks]
        for bits, weights in (4, None), (2, [rank + 1 for rank in ranks]), (2, only_first):
            params.flat[:] = 0
            for name, shape in SHAPES.items():
                params.grad[name] = gradient_of(comm.rank, shape)
            if weights:
                optimizer.record_samples(weights[comm.rank])
                params.grad.flat[:] += 0 if weights[comm.rank] else np.nan
            optimizer.step()
            for name, shape in SHAPES.items():
                given = [gradient_of(rank, shape) for rank in ranks]
                assert_formula(
                    -params[name], mean_by_hand(given, comm.topology.hosts, bits, weights)
                )
            assert len({flat.tobytes() for flat in comm.gather(params.flat)}) == 1

    workers.run(body)
