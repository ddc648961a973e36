"""``AutoSGD`` knows the memory that its rounds take, and does not outgrow a host."""

import os
import warnings

import numpy as np
import pytest

from localsgd import Arena, AutoSGD, optim, run_threads
from localsgd.simulate import simulate
from localsgd.tuning import Setting, resources
from localsgd.tuning.forecast import Costs, Trainee, _sending_s
from localsgd.tuning.probes import Size
from localsgd.tuning.resources import Room

pytestmark = pytest.mark.main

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
        training.averager.rule.apply_all_now(params)
        streams = training.averager.rule.arrays.streams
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
def test_a_running_training_compresses_its_gradients_if_rounds_do_not_fit(caplog):
    def work(comm):
        params = model(comm)
        training = AutoSGD(optim.SGD(params, 1.0), synchronous=False)
        for _ in range(5):
            params.grad.flat[:] = comm.rank
            training.step()
        return training.averager.rule.plan.setting, params.flat[0]

    # Exact gradients take 3 steps, and the chooser times some of them.
    found = simulate(work, workers=2, step_time_s=1.0, network="wan=12.8kbit/s,1ms").results
    assert found == [(Setting(bits=8), -2.5)] * 2
    assert (
        caplog.text.count("workers continue with synchronous steps in 8 bits, since the rounds")
        == 1
    )


@pytest.mark.usefixtures("small_hosts")
def test_so_does_one_whose_first_step_finds_a_hopeless_link(caplog):
    def work(comm):
        params = model(comm)
        training = AutoSGD(optim.SGD(params, 1.0), synchronous=False)
        training.averager.rule.plan.chooser.prober.exact = lambda size: Costs(0, exact_s=1e6)
        params.grad.flat[:] = comm.rank
        training.step()
        return params.flat[0]

    assert run_threads(2, work, hosts="1+1") == [-0.5] * 2
    assert "workers continue with synchronous steps in 8 bits, since the rounds" in caplog.text


def test_it_takes_more_fragments_if_those_of_its_choice_do_not_fit(monkeypatch):
    """Anchor and momentum take 9,600 bytes, and a fragment its share of 4,800."""

    def work(comm):
        params = model(comm)
        training = AutoSGD(optim.AdamW(params, 1.0), synchronous=False)
        training.step()
        return training.setting.fragments, training.setting.delay > 0

    def chosen(free):
        monkeypatch.setattr(resources, "available_bytes", lambda: free)
        return simulate(work, workers=2, step_time_s=1.0, network="wan=2000bit/s,1ms").results[0]

    monkeypatch.setattr(resources, "_SMALL_BYTES", 0)
    assert [chosen(free) for free in (20_000, 11_000, 9_600)] == [(1, True), (4, True), (1, False)]


def test_gradients_in_8_bits_need_a_copy_of_the_model_for_each_rank_under_wrap(monkeypatch):
    def work(comm):
        memory = resources.Memory(comm, Size(4800, 1200, 300), Room(is_in_place=False), Setting())
        return memory.lack([Setting(bits=8)])

    monkeypatch.setattr(resources, "_SMALL_BYTES", 0)
    monkeypatch.setattr(resources, "available_bytes", lambda: 9000)
    assert "need 9.6 kB more memory on the host of rank 0" in run_threads(3, work, hosts="2+1")[2]


@pytest.mark.usefixtures("small_hosts")
@pytest.mark.parametrize(
    ("room", "fits"),
    [
        (Room(), True),
        (Room(accumulates=True), False),
        (Room((200 << 20) + 4800, accumulates=True), True),
        (Room((200 << 20) + 4799, accumulates=True), False),
    ],
)
def test_accumulated_gradients_need_a_copy_on_the_device_or_else_on_the_host(room, fits):
    def work(comm):
        memory = resources.Memory(comm, Size(4800, 1200, 300), room, Setting())
        return memory.lack([Setting(bits=2)]) is None

    assert run_threads(2, work, hosts="1+1") == [fits] * 2


def test_the_devices_of_a_host_divide_the_memory_and_the_time_of_copies(monkeypatch):
    def work(comm):
        room = Room(device_bytes=500, is_in_place=False, is_divided=True)
        return resources.Memory(comm, Size(4800, 1200, 300), room, Setting()).lack([streaming])

    monkeypatch.setattr(resources, "_SMALL_BYTES", 0)
    streaming = Setting(**STREAMING)
    assert "need 600 B more memory on the device" in run_threads(4, work, hosts="2+2")[0]
    whole, half = (Costs(1, 0, 0, copy_s=4, copy_share=share) for share in (1, 0.5))
    assert [_sending_s(costs, Trainee(), streaming.bits) for costs in (whole, half)] == [4, 2]


def test_a_forked_process_holds_no_second_copy_of_the_arrays_of_rounds():
    """As the workers of a loader, which live while rounds write these."""

    def work(comm):
        params = Arena({"w": np.zeros(1 << 22, np.float32)}, comm)
        training = AutoSGD(optim.SGD(params, 1.0), settings={0: {**BLOCKING, "direct": True}})
        training.step()
        (stream,) = training.averager.rule.arrays.streams
        return [*stream.group.kept["outer"].arrays[0].values()]

    arrays = run_threads(2, work, hosts="1+1")[0]
    with warnings.catch_warnings():
        warnings.simplefilter("ignore")  # that a process with threads forks
        if not (child := os.fork()):
            for array in arrays:
                array[-1] = 7
            os._exit(0)
    os.waitpid(child, 0)
    assert [array[-1] for array in arrays] == [7, 7]
