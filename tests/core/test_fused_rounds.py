"""Compressed rounds in the kernels: the bits of numpy, little memory, idle cores."""

import threading
import tracemalloc

import numpy as np
import pytest

from localsgd import (
    Arena,
    AutoSGD,
    Guard,
    ModelAverager,
    NotFiniteError,
    codecs,
    every,
    optim,
    outer,
    run_threads,
)
from localsgd.comm import native
from localsgd.comm.codecs import Scaled
from localsgd.comm.machine import cores
from localsgd.comm.reduction import fused, several_hosts
from localsgd.comm.waiting import Background
from support.kernels import require_kernels
from support.marked import long

pytestmark = pytest.mark.main

# Large enough for several chunks, none of which has whole blocks.
SIZE = 600_011
SETTING = {"period": 1, "bits": 2, "outer_momentum": 0.6, "outer_ramp": 2}
STREAMING = {**SETTING, "period": 4, "fragments": 4, "delay": 1}


def on(hosts, work):
    return run_threads(sum(map(int, hosts.split("+"))), work, hosts=hosts)


def assert_same_in_all_ways(monkeypatch, hosts, work):
    """Kernels on three threads in batches, numpy in batches, and numpy chunk by chunk."""
    require_kernels()
    calls, decode = [], Scaled.decode
    monkeypatch.setattr(Scaled, "decode", lambda *given: calls.append(1) or decode(*given))
    monkeypatch.setattr(several_hosts, "_FEWEST_BATCHES", 2)
    monkeypatch.setattr(fused, "LEAST_VALUES", 4096)
    monkeypatch.setenv("LOCALSGD_THREADS", "3")
    found = on(hosts, work)
    assert not calls
    monkeypatch.setattr(native, "kernels", None)
    assert on(hosts, work) == found and calls
    monkeypatch.setattr(several_hosts, "_BATCH_VALUES", 0)
    assert on(hosts, work) == found


def model(comm, size=SIZE, dtype="float32"):
    return Arena({name: np.zeros(size // 4, dtype) for name in "abcd"}, comm)


def train(training, params, steps, samples=None):
    for step in steps:
        random = np.random.default_rng([params.comm.rank, step])
        params.grad.flat[:] = random.standard_normal(params.flat.size, np.float32)
        if samples is not None:
            training.record_samples(samples)
        training.step()
    return params.flat.tobytes()


@pytest.mark.parametrize("direct", [True, False])
@pytest.mark.parametrize(
    ("hosts", "dtype", "setting"),
    [
        ("2+1", "float32", SETTING),
        *long(
            ("2+1", "bfloat16", STREAMING),
            ("1+1+1", "float32", STREAMING),
            ("1+3+2", "float32", {"period": 1, "bits": 8}),
            ("1+3+2", "bfloat16", {"period": 1, "bits": 8}),
        ),
    ],
)
def test_the_passes_give_the_bits_of_numpy(monkeypatch, hosts, dtype, setting, direct):
    def work(comm):
        params, period = model(comm, dtype=dtype), setting["period"]
        training = AutoSGD(optim.SGD(params, 1.0), settings={0: {**setting, "direct": direct}})
        train(training, params, range(2 * period), 1 + comm.rank)
        # One rank has no weight, and then the last host.
        train(training, params, range(10, 11 + period), int(comm.rank != 1))
        samples = int(comm.rank not in comm.topology.hosts[-1])
        return train(training, params, range(20, 22 + period), samples)

    assert_same_in_all_ways(monkeypatch, hosts, work)


@pytest.mark.parametrize(
    ("hosts", "dtype"), long(("1+1", "float32"), ("2+1+1", "float32"), ("2+1", "bfloat16"))
)
def test_gradients_in_private_memory_get_the_bits_of_numpy(monkeypatch, hosts, dtype):
    def work(comm):
        values = np.random.default_rng(comm.rank).standard_normal(SIZE).astype(dtype)
        comm.allreduce(values, "mean", codec=codecs.E5M2())
        return values.tobytes()

    assert_same_in_all_ways(monkeypatch, hosts, work)


def test_every_bfloat16_is_added_as_in_numpy():
    values = np.tile(np.arange(1 << 16, dtype=np.uint16), 4).view("bfloat16")
    changes = np.random.default_rng(0).permutation(values)
    with np.errstate(all="ignore"):
        expected = (values + changes).astype(np.float32)
    fused.add(values, changes)
    np.testing.assert_array_equal(values.astype(np.float32), expected)


@pytest.mark.long
def test_a_change_of_the_setting_gives_the_bits_of_numpy(monkeypatch):
    first = {**SETTING, "direct": True, "short_flush": True}

    def work(comm):
        params = model(comm, dtype="bfloat16")
        training = AutoSGD(optim.SGD(params, 1.0), settings={0: first, 2: {**first, "period": 2}})
        return train(training, params, range(4))

    assert_same_in_all_ways(monkeypatch, "1+1", work)


def test_the_first_round_of_a_tiny_model_uses_the_kernels(monkeypatch):
    require_kernels()
    monkeypatch.delattr(Scaled, "decode")
    monkeypatch.setattr(outer.Anchor, "__call__", None)

    def work(comm):
        params = model(comm, 40)
        return train(AutoSGD(optim.SGD(params, 1.0), settings={0: SETTING}), params, range(2))

    first, second = on("1+1", work)
    assert first == second and any(first)


def test_scales_that_depend_on_the_order_of_a_sum_are_those_of_numpy(monkeypatch):
    def work(comm):
        params = model(comm, 1 << 18)
        training = AutoSGD(optim.SGD(params, 1.0), settings={0: {**SETTING, "direct": True}})
        ties = params.grad.flat.reshape(-1, 256)
        ties[...] = [2.0**-53] * 2 + [1, 2.0**-24] + [0] * 124 + [4] * 128
        np.random.default_rng(comm.rank).permuted(ties, axis=1, out=ties)
        training.step()
        return params.flat.tobytes()

    assert_same_in_all_ways(monkeypatch, "1+1", work)


@pytest.mark.parametrize("direct", [True, False])
@pytest.mark.parametrize("dtype", ["float32", *long("bfloat16")])
def test_a_mean_that_overflows_is_an_error_in_all_ways(monkeypatch, dtype, direct):
    def work(comm):
        params = model(comm, dtype=dtype)
        training = AutoSGD(optim.SGD(params, 1.0), settings={0: {**SETTING, "direct": direct}})
        params.grad.flat[:] = 1.0
        params.grad.flat[70_000] = 3e38 * (-1) ** comm.rank
        with pytest.raises(NotFiniteError, match="overflow"):
            training.step()
        assert np.isfinite(params.flat).all()
        return params.flat.tobytes()

    assert_same_in_all_ways(monkeypatch, "1+1", work)


@pytest.mark.parametrize(("dtype", "value"), [("float32", np.nan), *long(("bfloat16", -np.inf))])
def test_a_value_that_is_not_finite_is_named_before_the_round_changes_any(dtype, value):
    def work(comm):
        params = model(comm, dtype=dtype)
        training = AutoSGD(optim.SGD(params, 1.0), settings={0: {**SETTING, "direct": True}})
        params.grad.flat[:] = comm.rank
        params.grad.flat[-1] = value if comm.rank else 0
        with pytest.raises(NotFiniteError, match="1 value on rank 1, the first in 'd'"):
            training.step()
        assert (params.flat[:-1] == -comm.rank).all()

    on("1+1", work)


@pytest.mark.parametrize("direct", [True, False])
@pytest.mark.parametrize("setting", [SETTING, STREAMING])
def test_rounds_with_fewer_buffers_give_the_same_bits_and_resume(setting, direct):
    """A guard that verifies needs a buffer for each fragment, and a copy from before its round."""

    def work(comm):
        def begin(guard):
            params, settings = model(comm, 400), {0: {**setting, "direct": direct}}
            return AutoSGD(optim.SGD(params, 1.0), settings=settings, guard=guard), params

        expected = train(*begin(Guard(verify=every(1000))), range(12))
        for stop in (5, 7):
            (first, params), (second, resumed) = begin(Guard()), begin(Guard())
            train(first, params, range(stop))
            resumed.flat[:] = params.flat
            second.load_state_dict(first.state_dict())
            assert train(first, params, range(stop, 12)) == expected
            assert train(second, resumed, range(stop, 12)) == expected

    on("2+1", work)


@pytest.mark.parametrize("setting", [SETTING, STREAMING])
def test_a_round_makes_no_array_of_a_fragments_size(setting):
    size, peaks = 1 << 22, []

    def work(comm):
        params = model(comm, size)
        training = AutoSGD(optim.SGD(params, 1.0), settings={0: {**setting, "direct": True}})
        train(training, params, range(2 * setting["period"]))
        comm.barrier()
        if comm.rank == 0:
            tracemalloc.start()
        comm.barrier()
        for _ in range(setting["period"]):
            training.averager.average_parameters(params)
        comm.barrier()
        if comm.rank == 0:
            peaks.append(tracemalloc.get_traced_memory()[1])
            tracemalloc.stop()

    on("1+1", work)
    # For both workers: their messages in 2 bits.
    assert peaks[0] < 2 * 0.25 * 4 * size / setting.get("fragments", 1)


@pytest.mark.parametrize(
    ("allowed", "ranks", "training", "blocking", "in_background"),
    [(64, 8, "", 8, 7), (64, 16, "3", 4, 1), (4, 8, "1", 4, 3), (6, 64, "", 1, 1)],
)
def test_rounds_take_a_ranks_share_of_the_cores_but_not_those_that_train(
    monkeypatch, allowed, ranks, training, blocking, in_background
):
    monkeypatch.setattr(cores, "_cores_of_launcher", lambda: 64)
    monkeypatch.setattr(cores, "_quota", lambda: 64)
    monkeypatch.setattr(cores.os, "sched_getaffinity", lambda _: range(allowed), raising=False)
    monkeypatch.setenv("LOCAL_WORLD_SIZE", str(ranks))
    monkeypatch.setenv("OMP_NUM_THREADS", training)
    assert cores.thread_count() == blocking
    found, counted, background = [], threading.Event(), Background()

    def work():
        found.append(cores.thread_count())
        counted.set()
        background._awaited.wait(60)
        found.append(cores.thread_count())

    request = background.start(work)
    counted.wait(60)
    request.wait()
    background.close()
    # Once the training waits for a round, it gets all cores.
    assert found == [in_background, blocking]


def test_parts_run_side_by_side(monkeypatch):
    monkeypatch.setenv("LOCALSGD_THREADS", "2")
    both = threading.Barrier(2, timeout=60)
    assert cores.in_threads(lambda it: (both.wait(), it)[1], 7, least=3) == [
        slice(0, 3),
        slice(3, 7),
    ]


class Freezing:
    def update(self, block):
        block.mean[...] = block.anchor


class Frozen(outer.SGD):
    update = Freezing.update


class FrozenByMixin(Freezing, outer.SGD):
    pass


@pytest.mark.parametrize("make", [Frozen, FrozenByMixin])
def test_an_outer_optimizer_with_its_own_update_does_not_inherit_the_formula(make):
    def work(comm):
        params = Arena({"w": np.zeros(SIZE, np.float32)}, comm)
        averager = ModelAverager(every(1), comm, outer=make(0.7))
        averager.begin(params)
        params.flat[:] = 1.0
        averager.average_parameters(params)
        return params.flat.any()

    assert run_threads(2, work) == [False, False]
