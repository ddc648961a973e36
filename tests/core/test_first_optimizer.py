"""All workers get the optimizer state of the first, whatever its size."""

import numpy as np
import pytest

from localsgd import run_threads
from localsgd.methods.first_optimizer import copy_first_optimizer


class Holder:
    def __init__(self, state):
        self.state = state

    def state_dict(self):
        return self.state

    def load_state_dict(self, state):
        self.state = state


@pytest.mark.parametrize("nbytes", [3, pytest.param(2**31 + 3, marks=pytest.mark.long)])
def test_arrays_arrive_whole_after_one_of_any_size(nbytes):
    def work(comm):
        holder = Holder({})
        if comm.rank == 1:
            large = np.zeros(nbytes, np.uint8)
            large[-1] = 7
            holder.state = {"a": large, "b": np.eye(2), "c": np.int64(5), "d": np.ones((0, 2))}
        copy_first_optimizer(holder, comm, gives=comm.rank == 1)
        a, b, c, d = holder.state.values()
        return a.size, a[-1], b.tolist(), c, d.shape

    assert run_threads(2, work, hosts="1+1") == [(nbytes, 7, [[1, 0], [0, 1]], 5, (0, 2))] * 2
