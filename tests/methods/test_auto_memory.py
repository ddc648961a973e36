"""``AutoSGD`` knows the memory that its rounds take, and does not outgrow a host."""

import numpy as np
import pytest

from localsgd import Arena, AutoSGD, optim, run_threads
from localsgd.auto import resources
from localsgd.auto.probes import Size
from localsgd.auto.rule import Costs
from localsgd.tuning import Setting

BLOCKING = {"period": 4, "bits": 2, "outer_momentum": 0.5}
STREAMING = {**BLOCKING, "fragments": 4, "delay": 1}


def model(comm):
    return Arena({name: np.zeros(300, np.float32) for name in "abcd"}, comm)


@pytest.mark.parametrize(
    ("setting", "hosts", "models"),
    [
        ({**BLOCKING, "direct": True}, 2, 2),
        ({**STREAMING, "direct": True}, 3, 2.25),
        (STREAMING, 4, 3),
        ({**STREAMING, "delay": 2}, 4, 3.75),
    ],
)
def test_the_estimate_is_what_the_arrays_take(setting, hosts, models):
    def work(comm):
        params = model(comm)
        training = AutoSGD(optim.SGD(params, 1.0), settings={0: setting})
        for step in range(8):
            params.grad.flat[:] = np.random.default_rng([comm.rank, step]).normal(size=1200)
            training.step()
        training.averager.land(params)
        streams = training.averager.engine.arrays.streams
        buffers = {it.flat.ctypes.data: it.flat for s in streams for it in s.fragment.parts}
        buffers.pop(params.flat.ctypes.data, None)
        kept = [of for s in streams for each in s.group.kept.values() for of in each.arrays]
        # A rank writes only its shard of the results' errors, and the rest takes no memory.
        sizes = [it.size / (hosts if k == "result" else 1) for of in kept for k, it in of.items()]
        return 4 * (sum(sizes) + sum(it.size for it in buffers.values()))

    assert resources.host_bytes(Setting(**setting), Size(4800, 1200, 300), hosts) == models * 4800
    assert run_threads(hosts, work, hosts="+".join("1" * hosts)) == [models * 4800] * hosts


@pytest.fixture
def small_hosts(monkeypatch):
    monkeypatch.setattr(resources, "_SMALL_BYTES", 0)
    monkeypatch.setattr(resources, "available_bytes", lambda: 9000)


@pytest.mark.usefixtures("small_hosts")
def test_a_later_setting_that_does_not_fit_is_an_error_before_the_first_step():
    def work(comm):
        params = model(comm)
        params.grad.flat[:] = 1
        with pytest.raises(MemoryError, match=r"need 9\.6 kB more .* rank 0, which has 9 kB free"):
            AutoSGD(optim.SGD(params, 1.0), settings={500: {**BLOCKING, "direct": True}}).step()
        return params.flat.any()

    assert run_threads(2, work, hosts="1+1") == [False, False]


@pytest.mark.usefixtures("small_hosts")
def test_a_running_training_keeps_its_setting_if_another_does_not_fit(caplog):
    def work(comm):
        params = model(comm)
        training = AutoSGD(optim.SGD(params, 1.0))
        chooser = training.averager.plan.chooser
        chooser._size, chooser.review = None, lambda *_: Setting(**BLOCKING, direct=True)
        for _ in range(5):
            params.grad.flat[:] = comm.rank
            training.step()
        return training.averager.plan.setting, params.flat[0]

    assert run_threads(2, work, hosts="1+1") == [(Setting(), -2.5)] * 2
    assert caplog.text.count("workers continue with synchronous steps, since the rounds") == 1


@pytest.mark.usefixtures("small_hosts")
def test_so_does_one_whose_first_step_finds_a_hopeless_link(caplog):
    def work(comm):
        params = model(comm)
        training = AutoSGD(optim.SGD(params, 1.0))
        training.averager.plan.chooser.prober.exact = lambda size: Costs(0, exact_s=1e6)
        params.grad.flat[:] = comm.rank
        training.step()
        return params.flat[0]

    assert run_threads(2, work, hosts="1+1") == [-0.5] * 2
    assert "workers continue with synchronous steps, since the rounds" in caplog.text
