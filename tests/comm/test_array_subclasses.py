"""Reductions treat a subclass of ``ndarray`` as its memory."""

import numpy as np
import pytest

from localsgd import run_threads


@pytest.mark.main
def test_a_mask_does_not_change_a_mixed_mean():
    def work(comm):
        values = np.full(100_000, 4.0 + 4 * comm.rank)
        comm.allreduce(np.ma.masked_array(values, mask=True), "mean", mix=0.5)
        return np.unique(values).tolist()

    assert run_threads(2, work) == [[5], [7]]
