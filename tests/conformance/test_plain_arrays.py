"""Averagers take a program's own arrays, and give them the bits that an arena would get."""

import tracemalloc
from collections import namedtuple
from contextlib import contextmanager
from copy import deepcopy

import ml_dtypes
import numpy as np
import pytest

from localsgd import (
    NON_MEMBER,
    Arena,
    Guard,
    HierarchicalModelAverager,
    MismatchError,
    ModelAverager,
    NotFiniteError,
    PeriodicModelAverager,
    StreamingAverager,
    average_parameters,
    codecs,
    every,
    outer,
    solo,
)

Layer = namedtuple("Layer", "w b")
FORMS = [
    lambda w, b: [w, b],
    lambda w, b: {"layers": [Layer(w, None)], 7: (b,)},
    lambda w, b: {"w": w, "b": b}.values(),
    lambda w, b: iter([w, b]),
]


def test_new_arrays_in_each_step_follow_the_formula(workers):
    def body(comm, form, levels):
        averager = PeriodicModelAverager(4, comm=comm)
        if levels:
            averager = HierarchicalModelAverager(levels, comm=comm)
        w = np.zeros(3)
        b = np.zeros((2, 2), np.float32)
        expected = np.zeros(comm.size)
        for step in range(11):
            w = w - 0.25 * (w - comm.rank)
            b = b - 0.25 * (b - comm.rank)
            averager.average_parameters(form(w, b))
            expected -= 0.25 * (expected - np.arange(comm.size))
            if step % 4 == 0:
                expected[:] = expected.mean()
            elif levels and step % 2 == 0:
                for ranks in map(list, comm.topology.hosts):
                    expected[ranks] = expected[ranks].mean()
        # Up to the rounding of float32.
        np.testing.assert_allclose([*w, *b.flat], expected[comm.rank], rtol=1e-6)
        assert averager.step == 11

    for form, levels in zip(FORMS, [None, {2: "host", 4: "world"}] * 2, strict=True):
        workers.run(body, form, levels)


@pytest.mark.parametrize("function", ["round", "flush", "once"])
def test_strided_and_tied_arrays_are_averaged_once_and_their_gaps_stay(workers, function):
    def body(comm):
        pattern = np.arange(60_000.0).reshape(300, 200)
        tied, gaps, flat = (pattern + 2 * comm.rank for _ in range(3))
        ordered = np.array(tied, order="F" if comm.rank else "C")
        scalar = np.array(2.0 * comm.rank)
        entries = [flat[3:5], tied, tied, tied.T, gaps[::-1, ::2], gaps[:, ::2], flat.ravel()]
        params = dict(zip("abcdefghij", [*entries, ordered, scalar, np.zeros(0)], strict=True))
        if comm.rank % 2:
            params = dict(reversed(params.items()))
        averager = PeriodicModelAverager(4, comm=comm)
        {
            "round": averager.average_parameters,
            "flush": averager.flush,
            "once": lambda params: average_parameters(params, comm),
        }[function](params)
        mean = pattern + comm.size - 1
        assert all((array == mean).all() for array in (tied, flat, ordered))
        assert scalar == comm.size - 1
        assert (gaps[:, ::2] == mean[:, ::2]).all()
        assert (gaps[:, 1::2] == pattern[:, 1::2] + 2 * comm.rank).all()

    workers.run(body)


@contextmanager
def recorded_messages(comm):
    messages = []
    send = comm.transport.send
    comm.transport.send = lambda *message: messages.append(message) or send(*message)
    yield messages
    del comm.transport.send


OPTIONS = {
    "mean": dict,
    "guard": lambda: {"guard": Guard("leave out", verify=every(1))},
    "outer": lambda: {"outer": outer.SGD(0.7, momentum=0.9)},
    "compress": lambda: {"compress": codecs.Int8(), "outer": outer.SGD(0.7, momentum=0.5)},
}


@pytest.mark.parametrize("name", OPTIONS)
def test_bits_and_traffic_equal_those_of_arenas_also_after_resuming_their_state(workers, name):
    def body(comm):
        # The large one needs several windows of the staging memory.
        large = 1_100_001 if name == "mean" else 70_001
        singles = {
            key: np.ones(size, np.float32) for key, size in zip("zya", (5, large, 999), strict=True)
        }
        halves = {"half": np.ones((7, 3), ml_dtypes.bfloat16)}
        arenas = [Arena(singles, comm, grad=False), Arena(halves, comm, grad=False)]
        plain = singles | halves
        views = {**arenas[0], **arenas[1]}
        reference = ModelAverager(every(2), comm, **OPTIONS[name]())
        averager = ModelAverager(every(2), comm, **OPTIONS[name]())
        reference.begin(arenas)
        averager.begin(plain)
        generator = np.random.default_rng(comm.rank)
        for step in range(6):
            if step == 3:
                averager = ModelAverager(every(2), comm, **OPTIONS[name]())
                averager.load_state_dict(reference.state_dict())
                averager.begin(plain)
            for key, view in views.items():
                change = generator.random(view.shape, np.float32).astype(view.dtype)
                view += change
                plain[key] = plain[key] + change
            costs = []
            for each, params in ((reference, arenas), (averager, plain)):
                before = comm.traffic
                each.record_samples(1 + comm.rank)
                with recorded_messages(comm) as messages:
                    each.average_parameters(params)
                cost = comm.traffic - before
                costs.append((cost.calls, cost.sent, len(messages)))
            assert all(plain[key].tobytes() == view.tobytes() for key, view in views.items())
        assert costs[0] == costs[1]

    workers.run(body)


def test_the_remedies_for_an_outer_optimizer_work(workers):
    def body(comm):
        averager = ModelAverager(every(2), comm, outer=outer.SGD(0.5))
        params = {"w": np.zeros(1)}
        with pytest.raises(ValueError, match=r"call averager\.begin\(params\)"):
            averager.average_parameters(params)
        averager.begin(params)
        averager.average_parameters(params)
        params["new"] = np.full(1, 10.0)
        with pytest.raises(ValueError, match=r"'new'.*averager\.reset\(\) and averager\.begin"):
            averager.average_parameters(params)
        averager.reset()
        averager.begin(params)
        params["new"] += 4
        averager.average_parameters(params)
        assert params["new"] == 12

        averager.continue_with(params, frozen=["w"])
        assert averager.rule.has_begun_with(params, frozen=["w"])
        for _ in range(2):
            params = {key: array + 2 for key, array in params.items()}
            averager.average_parameters(params)
        assert params == {"w": 4, "new": 14}

    workers.run(body)


def test_the_mean_has_the_structure_of_the_parameters_and_leaves_them(workers):
    def body(comm):
        w = np.full(2, 2.0 * comm.rank)
        mean = PeriodicModelAverager(4, comm=comm).mean_of({"layers": [Layer(w, None)], "tied": w})
        assert mean["layers"][0].w.tolist() == mean["tied"].tolist() == [comm.size - 1] * 2
        assert (w == 2 * comm.rank).all()

    workers.run(body)


@pytest.mark.parametrize("rounds_before", [0, 1])
def test_bad_input_on_one_rank_is_named_on_all_and_changes_nothing(workers, rounds_before):
    def body(comm):
        entries = [np.broadcast_to(1.0, 2), np.zeros(2, int), 1.0, np.float64(1)]
        if comm.size > 1:
            entries += [np.zeros((1, 2)), np.zeros(2, np.float32)]
        for entry in entries:
            averager = ModelAverager(every(1), comm)
            good = {"w": np.zeros(3), "layer": {"bias": np.zeros(2)}}
            for _ in range(rounds_before):
                averager.average_parameters(good)
            good["w"] += 2 * comm.rank
            given = {**good, "layer": {"bias": entry}} if comm.rank == comm.size - 1 else good
            with pytest.raises((TypeError, ValueError, MismatchError), match=r"'layer\.bias'"):
                averager.average_parameters(given)
            assert (good["w"] == 2 * comm.rank).all() and averager.step == rounds_before
            averager.average_parameters(good)
            assert (good["w"] == comm.size - 1).all()

    workers.run(body)


def test_nan_is_named_and_stays_on_its_rank(workers):
    def body(comm):
        params = {"a": np.zeros(3), "b": np.full(200_000, 2.0 * comm.rank)}
        if comm.rank == 0:
            params["b"][50_000] = np.nan
        with pytest.raises(NotFiniteError, match=r"rank 0, the first in 'b' \(number 50000\)"):
            PeriodicModelAverager(4, comm=comm).average_parameters(params)
        assert np.isnan(params["b"][50_000]) == (comm.rank == 0)
        assert (np.delete(params["b"], 50_000) == comm.size - 1).all()

    workers.run(body)


def test_a_step_without_a_round_copies_nothing():
    strided = np.zeros((1000, 1000)).T
    averager = PeriodicModelAverager(4, comm=solo())
    averager.average_parameters(strided)
    tracemalloc.start()
    averager.average_parameters(strided)
    _, peak = tracemalloc.get_traced_memory()
    tracemalloc.stop()
    assert peak < strided.nbytes / 100
    assert deepcopy(averager).flush(strided)


def test_the_first_call_refuses_what_cannot_work_also_without_a_round():
    flat = np.zeros(4)
    with pytest.raises(ValueError, match="'0' and '1' on the same bytes"):
        ModelAverager(every(8), solo()).average_parameters([flat[:3], flat[1:]])
    with pytest.raises(TypeError, match="copies the arrays, and train its arrays instead"):
        StreamingAverager(8, 1, solo()).average_parameters(flat)
    outside = PeriodicModelAverager(4, comm=NON_MEMBER)
    assert not outside.average_parameters(flat) and outside.step == 1


def test_an_arena_takes_a_vector_a_list_and_assigned_gradients(workers):
    def body(comm):
        vector = Arena(np.broadcast_to(1.0 + comm.rank, 2), comm)
        assert vector["0"].tolist() == [1, 1]
        listed = Arena([np.zeros((1, 2)), np.zeros(1)], comm)
        named = Arena({"w": np.zeros((1, 2)), "b": np.zeros(1)}, comm)
        w = np.array([[1.0, 2.0]])
        b = np.array([3.0])
        for params, grads in (
            (listed, [w, b]),
            (named, [w, b]),
            (named, {"b": b, "w": w}),
            (named, np.arange(1.0, 4.0)),
        ):
            flat = params.grad.flat
            flat[:] = 0
            params.grad = grads
            assert flat.tolist() == [1, 2, 3]
        for wrong in ({"w": 2 * w}, [2 * w, w]):
            with pytest.raises(ValueError, match="'b'"):
                named.grad = wrong
        assert named.grad.flat.tolist() == [1, 2, 3]

    workers.run(body)


def test_collectives_take_matrices_and_split_takes_booleans(workers):
    def body(comm):
        matrix = np.array([[1, 2], [3, 4]], order="F" if comm.rank else "C")
        comm.allreduce(matrix, "sum")
        matrix += comm.rank
        comm.broadcast(matrix, 0)
        assert (matrix / comm.size).tolist() == [[1, 2], [3, 4]]
        for kind in (bool, np.bool_):
            assert comm.split(kind(comm.rank)).size == (comm.size - 1 if comm.rank else 1)

    workers.run(body)
