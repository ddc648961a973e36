"""Between hosts, one compiled loop takes the mean and the outer step, with the bits of numpy."""

import numpy as np
import pytest

from localsgd import Arena, AutoSGD, ModelAverager, NotFiniteError, every, optim, outer, run_threads
from localsgd.comm.reduction import several_hosts
from localsgd.outer import Anchor
from marked import long

# Large enough for compiled loops, and for several chunks.
SIZE = 600_011
SETTING = {"period": 1, "bits": 2, "outer_momentum": 0.6, "outer_ramp": 2}


def by_loop_and_by_numpy(monkeypatch, hosts, work):
    """The results of both ways; asserts that only the second takes outer steps in numpy."""
    found, calls, step = [], [], Anchor.__call__
    monkeypatch.setattr(Anchor, "__call__", lambda *given: calls.append(1) or step(*given))
    for is_compiled in (True, False):
        if not is_compiled:
            monkeypatch.setattr(several_hosts, "compiled_mean", lambda *_, **__: None)
        found.append(run_threads(sum(map(int, hosts.split("+"))), work, hosts=hosts))
        assert bool(calls) != is_compiled
    return found


@pytest.mark.parametrize("direct", [True, False])
@pytest.mark.parametrize("hosts", ["2+1", *long("1+1", "1+3+2")])
def test_the_loop_gives_the_bits_of_numpy(monkeypatch, hosts, direct):
    def work(comm):
        params = Arena({"w": np.zeros(SIZE, np.float32)}, comm)
        training = AutoSGD(optim.SGD(params, 1.0), settings={0: {**SETTING, "direct": direct}})
        for step in range(4):
            params.grad.flat[:] = np.random.default_rng([comm.rank, step]).normal(size=SIZE)
            training.record_samples(1 + comm.rank)
            training.step()
        return params.flat.tobytes()

    compiled, plain = by_loop_and_by_numpy(monkeypatch, hosts, work)
    assert compiled == plain


@pytest.mark.parametrize("direct", [True, False])
def test_a_mean_that_overflows_is_an_error_in_both_ways(monkeypatch, direct):
    def work(comm):
        params = Arena({"w": np.zeros(SIZE, np.float32)}, comm)
        setting = {**SETTING, "bits": 4, "direct": direct}
        training = AutoSGD(optim.SGD(params, 1.0), settings={0: setting})
        params.grad.flat[:] = 1.0
        params.grad.flat[70_000] = 3e38 * (-1) ** comm.rank
        with pytest.raises(NotFiniteError, match="overflow"):
            training.step()
        return params.flat.tobytes()

    compiled, plain = by_loop_and_by_numpy(monkeypatch, "1+1", work)
    assert compiled == plain


def test_a_subclass_with_its_own_update_does_not_inherit_the_formula():
    class Frozen(outer.SGD):
        def update(self, block):
            block.mean[...] = block.anchor

    def work(comm):
        params = Arena({"w": np.zeros(SIZE, np.float32)}, comm)
        averager = ModelAverager(every(1), comm, outer=Frozen(0.7))
        averager.begin(params)
        params.flat[:] = 1.0
        averager.average_parameters(params)
        return params.flat.any()

    assert run_threads(2, work) == [False, False]
