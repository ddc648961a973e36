"""Workers of two ranks, each with half of the model, on every backend."""

from __future__ import annotations

import numpy as np
import pytest

from localsgd import Arena, Communicator, LocalSGD, NotFiniteError, Workers, optim
from support.backends import Workers as Backend
from support.workers import gradient, initial_values, reference

STEPS = 6


def test_a_model_in_parts_trains_like_a_whole_one_and_fails_as_one(workers: Backend) -> None:
    def body(comm: Communicator) -> None:
        halves = 2 if comm.size in (4, 6) else 1
        group = Workers.of(halves, comm)
        whole = np.concatenate([array.reshape(-1) for array in initial_values().values()])
        size = whole.size // halves
        mine = slice(group.part * size, (group.part + 1) * size)
        arena = Arena({"x": whole[mine]}, group)
        training = LocalSGD(optim.SGD(arena, lr=0.1, momentum=0.9), 2)
        expected = reference(
            group.size,
            STEPS,
            lambda step: [range(group.size)] if step % 2 == 0 else [],
            lr=0.1,
            momentum=0.9,
        )
        for step in range(1, STEPS + 1):
            whole[mine] = arena.flat
            arena.grad.flat[...] = gradient(group.rank, step, whole)[mine]
            training.step()
            wanted = expected[step - 1][group.rank][mine]
            np.testing.assert_allclose(arena.flat, wanted, rtol=1e-12, atol=1e-14)
        if comm.rank == comm.size - 1:
            arena.flat[0] = np.nan
        training.step()
        with pytest.raises(NotFiniteError, match=f"on rank {comm.size - 1}.*'x'"):
            training.step()

    workers.run(body)
