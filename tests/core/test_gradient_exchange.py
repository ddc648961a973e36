"""Gradients in 4 and 2 bits between hosts: bytes, time on a simulated link, and failures."""

import threading
import tracemalloc
from math import prod

import numpy as np
import pytest

from localsgd import Arena, AutoSGD, MismatchError, RankFailure, Survival, optim, run_threads
from localsgd.comm import NoWeight
from localsgd.comm.codecs.levels import Levels
from localsgd.comm.groups import relay
from localsgd.comm.reduction.pipeline import Pipeline
from localsgd.core.options.gradient_exchange import Exchange
from localsgd.core.options.gradient_pieces import layouts_of, matrix_shape, message_bytes
from localsgd.simulate import simulate
from support.rounded_gradients import assert_formula, gradient_of, mean_by_hand
from support.watchdog import WAIT_S

pytestmark = pytest.mark.main

LAYERS = [(768, 2304), (768, 768), (768, 3072), (3072, 768)] * 6
DISTILGPT2 = [(50257, 768), (1024, 768), *LAYERS, *(shape[1:] for shape in LAYERS), *[(768,)] * 26]
ADAPTERS = [shape for inputs, outputs in LAYERS for shape in ((16, inputs), (outputs, 16))]


@pytest.mark.parametrize("bits", [4, 2])
def test_sizes_and_vectors_add_little_to_a_model_and_less_than_a_bit_to_adapters(bits):
    assert sum(map(prod, DISTILGPT2)) == 81_912_576
    for shapes, more in (DISTILGPT2, 0.06), (ADAPTERS, 0.85):
        sent = 8 * message_bytes(Levels(bits), shapes, 4) / sum(map(prod, shapes))
        assert bits < sent < bits + more


def test_kernels_and_experts_are_matrices_and_thin_tensors_are_not():
    assert matrix_shape((64, 32, 3, 3)) == (64, 288)
    assert matrix_shape((3, 3, 32, 64)) == (288, 64)
    assert matrix_shape((8, 1024, 4096)) == (8192, 4096)
    for shape in (), (0, 9), (5000,), (1, 1, 5000), (5000, 2), (16, 16), (4, 1 << 24):
        assert matrix_shape(shape) == ()


def test_a_large_gradient_is_covered_by_small_pieces():
    for shape in (50257, 768), (768, 250_001), (10_000_001,):
        layouts = layouts_of(Levels(4), (shape,), 4)
        parts = [
            tile.values for layout in layouts for stack in layout.stacks for tile in stack.tiles
        ]
        assert [0, *(part.stop for part in parts)] == [*(part.start for part in parts), prod(shape)]
        assert max(layout.nbytes for layout in layouts) < 2.5e6


@pytest.mark.parametrize("hosts", ["1+1", "2+1", "1+1+1"])
def test_buckets_change_no_bit_and_a_host_sends_one_message_to_each_other(hosts):
    shapes = [(40, 37), (12,), (40, 37), (64, 16)]

    def work(comm):
        exchange = Exchange(comm, Levels(2))
        together, apart = ([gradient_of(comm.rank, shape) for shape in shapes] for _ in range(2))
        before = comm.traffic.sent
        exchange.start(together)
        for gradient in reversed(apart):
            exchange.start([gradient])
        exchange.wait()
        np.testing.assert_equal(apart, together)
        given = [gradient_of(rank) for rank in range(comm.size)]
        assert_formula(apart[0], mean_by_hand(given, comm.topology.hosts, 2))
        return comm.traffic.sent - before

    sizes = [*map(int, hosts.split("+"))]
    sent = run_threads(sum(sizes), work, hosts=hosts, deadline_s=WAIT_S)
    assert sum(sent) == 2 * len(sizes) * (len(sizes) - 1) * message_bytes(Levels(2), shapes, 4)


def test_a_large_model_in_8_bits_sends_few_messages(monkeypatch):
    lengths = []
    start = Pipeline.start

    def counted(pipeline, tag, index, receives, sends):
        lengths.extend(message.nbytes for message, _ in sends)
        start(pipeline, tag, index, receives, sends)

    def work(comm):
        params = Arena({"w": np.zeros(1 << 20, np.float32)}, comm)
        optimizer = AutoSGD(optim.SGD(params, lr=1), comm=comm, settings={0: {"bits": 8}})
        params.grad.flat[:] = 1 + 2 * comm.rank
        optimizer.step()
        assert (params.flat == -2).all()

    monkeypatch.setattr(Pipeline, "start", counted)
    run_threads(2, work, hosts="1+1", deadline_s=WAIT_S)
    # Each host sends two batches of values and two of results, with a scale for every 256.
    assert lengths.count(2**18 + 4 * 2**10) == 8


def test_twenty_buckets_travel_during_the_pass_and_share_one_latency():
    def work(comm):
        exchange = Exchange(comm, Levels(4))
        begin_s = comm.now()
        for _ in range(20):
            comm.progress[0] += 1
            exchange.start([np.ones(250, np.float32)])
        exchange.wait()
        return comm.now() - begin_s

    # A bucket takes 10 ms to compute, and 8 ms to send.
    run = simulate(work, workers=2, network="wan=1Mbit/s,50ms", step_time_s=0.01)
    assert run.results == pytest.approx([0.2 + 0.008 + 0.05] * 2)


def test_a_slow_link_does_not_let_messages_pile_up(monkeypatch):
    monkeypatch.setattr(relay, "_WINDOW_BYTES", 200_000)
    gradients = np.ones((2, 100, 10_000), np.float32)
    gradients[1] = 3

    def work(comm):
        exchange = Exchange(comm, Levels(4))
        tracemalloc.start()
        for gradient in gradients[comm.rank]:
            exchange.start([gradient])
        exchange.wait()

    try:
        simulate(work, workers=2, network="wan=1Mbit/s,50ms", step_time_s=1)
        assert tracemalloc.get_traced_memory()[1] < gradients.nbytes / 4
    finally:
        tracemalloc.stop()
    assert (gradients == 2).all()


def test_other_steps_and_no_weight_are_errors_on_all_ranks_that_change_nothing():
    def work(comm):
        for error, weight, label in (MismatchError, 1, f"step {comm.rank}"), (NoWeight, 0, ""):
            exchange = Exchange(comm, Levels(4))
            exchange.weigh(weight, label)
            exchange.start([gradient := gradient_of(comm.rank)])
            with pytest.raises(error):
                exchange.wait()
            assert np.array_equal(gradient, gradient_of(comm.rank))

    run_threads(3, work, hosts="2+1", deadline_s=WAIT_S)


def test_every_bucket_ends_if_the_other_host_has_left():
    def work(comm):
        if comm.rank == 0:
            exchange = Exchange(comm, Levels(4))
            ended = []
            for _ in range(3):
                exchange.start([gradient_of(0)], on_end=lambda: ended.append(True))
            with pytest.raises(RankFailure):
                exchange.wait()
            assert len(ended) == 3

    run_threads(2, work, hosts="1+1", deadline_s=WAIT_S)


def test_every_bucket_ends_although_the_end_of_each_raises():
    def work(comm):
        ended = []

        def end():
            ended.append(True)
            raise KeyError

        exchange = Exchange(comm, Levels(4))
        all_queued = threading.Event()
        comm.start(lambda _: all_queued.wait(WAIT_S))
        for _ in range(4):
            exchange.start([gradient_of(0)], on_end=end)
        all_queued.set()
        with pytest.raises(KeyError):
            exchange.wait()
        return len(ended)

    assert run_threads(1, work, deadline_s=WAIT_S) == [4]


def start(comm, settings):
    params = Arena({"w": np.zeros((40, 37), np.float32)}, comm)
    return params, AutoSGD(optim.SGD(params, lr=1), comm=comm, settings=settings)


def test_a_switch_between_gradients_sends_no_model():
    def work(comm):
        params, optimizer = start(comm, {0: {"bits": 4}, 2: {"bits": 2}, 4: {}, 6: {"bits": 4}})
        totals = []
        for _ in range(7):
            params.grad["w"] = gradient_of(comm.rank)
            optimizer.step()
            totals.append(comm.traffic.sent)
        return np.diff(totals).tolist()

    run = simulate(work, workers=2, network="wan=1Mbit/s,1ms", step_time_s=1)
    assert run.results[0] == [880, 520, 520, 5920, 5920, 880]


@pytest.mark.parametrize(("lost", "hosts"), [(0, [[1], [2]]), (2, [[0, 1]])])
def test_the_others_repeat_the_mean_if_a_worker_is_lost_while_it_encodes(lost, hosts, monkeypatch):
    encode = Levels.encode

    def fail(codec, matrix, record):
        if matrix[lost].any():
            raise KeyError
        encode(codec, matrix, record)

    def work(comm):
        params, optimizer = start(comm, {0: {"bits": 2}})
        Survival(optimizer)
        params.grad["w"] = gradient_of(comm.rank)
        optimizer.step()
        return -params["w"]

    monkeypatch.setattr(Levels, "encode", fail)
    results = run_threads(3, work, hosts="2+1", fault_tolerant=True, deadline_s=WAIT_S)
    weights = [int(rank != lost) for rank in range(3)]
    assert len(results) == 2
    for result in results:
        assert_formula(result, mean_by_hand([*map(gradient_of, range(3))], hosts, 2, weights))
