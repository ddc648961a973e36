"""Ranks stage private memory in the same windows, whichever of them have compiled their loop."""

import numpy as np
import pytest

from localsgd import ModelAverager, every, outer, run_threads, world
from localsgd.comm.reduction import one_host


@pytest.mark.parametrize("outer_lr", [None, 1.0])
def test_only_one_rank_has_its_loop(monkeypatch, outer_lr):
    compiled_mean = one_host.compiled_mean

    def on_rank_0(*args, **kwargs):
        return None if world().rank else compiled_mean(*args, **kwargs)

    def work(comm):
        w = np.zeros(700_001)
        averager = ModelAverager(every(1), outer=outer_lr and outer.SGD(outer_lr))
        averager.begin(w)
        w += np.arange(w.size) + 2 * comm.rank
        averager.average_parameters(w)
        assert (w == np.arange(w.size) + 1).all()

    monkeypatch.setattr(one_host, "compiled_mean", on_rank_0)
    run_threads(2, work)
