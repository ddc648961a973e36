"""A port whose arrays would never be averaged is refused, and its look-alikes are not."""

from contextlib import nullcontext
from types import SimpleNamespace

import numpy as np
import pytest

from localsgd import ModelAverager, PeriodicModelAverager, PostLocalSGDOptimizer, every, run_threads

pytestmark = pytest.mark.main


def test_a_call_for_each_layer_is_refused_in_the_second_pass(workers):
    def body(comm):
        layers = [np.zeros((3, 2)), np.zeros(2), np.zeros((2, 1)), np.zeros(1)]
        averager = PeriodicModelAverager(16, comm=comm)
        for layer in layers:
            averager.average_parameters(layer)
        if comm.size > 1:
            with pytest.raises(ValueError, match="pass all arrays in one list"):
                averager.average_parameters(layers[0])
            assert averager.step == 4

    workers.run(body)


W, B = np.zeros((2, 2)), np.zeros(2)


def make_calls(comm, calls, warmup_steps=0):
    """``calls`` has the parameters of each step; a tuple is flushed instead."""
    averager = PeriodicModelAverager(4, warmup_steps, comm)
    for params in calls:
        copies = {name: array.copy() for name, array in dict(params).items()}
        (averager.flush if isinstance(params, tuple) else averager.average_parameters)(copies)
    return averager.step


WHOLE, HEAD, FLUSH = {"w": W, "b": B}, {"b": B}, (("w", W), ("b", B))


@pytest.mark.parametrize(
    ("calls", "warmup_steps"),
    [
        ([{"actor": W}, {"critic": W}] * 2, 0),
        ([HEAD, WHOLE] * 2, 0),
        ([{"w": W}, HEAD] * 61, 118),
    ],
    ids=["two models", "a layer in every other step", "after a long warm-up"],
)
def test_other_turns_are_refused_too(calls, warmup_steps):
    with pytest.raises(ValueError, match="different arrays in turn"):
        run_threads(2, make_calls, calls, warmup_steps)


@pytest.mark.parametrize(
    ("calls", "warmup_steps"),
    [
        ([WHOLE, FLUSH, HEAD] * 4, 0),
        (([WHOLE] * 4 + [HEAD] * 4) * 3, 0),
        ([WHOLE, HEAD] * 4 + [WHOLE] * 4, 8),
        ([WHOLE, {"b": B, "w": W}] * 4, 0),
        ([{"w": np.zeros(size)} for size in range(1, 9)], 0),
        ([WHOLE, HEAD, WHOLE, WHOLE], 0),
    ],
    ids=[
        "frozen after a flush",
        "frozen for a period",
        "frozen in the warm-up",
        "another order",
        "growing",
        "thawed once",
    ],
)
def test_one_model_may_change(calls, warmup_steps):
    steps = sum(params is not FLUSH for params in calls)
    assert run_threads(2, make_calls, calls, warmup_steps) == [steps] * 2


@pytest.mark.parametrize("period", [2, 3, 16])
@pytest.mark.parametrize("count", [2, 3])
@pytest.mark.parametrize("are_rows", [False, True], ids=["separate arrays", "rows of one array"])
def test_models_of_equal_shapes_are_refused(are_rows, count, period):
    def work(comm):
        models = np.zeros((count, 4)) if are_rows else [np.zeros(4) for _ in range(count)]
        averager = PeriodicModelAverager(period, comm=comm)
        for _ in range(3):
            for model in models:
                averager.average_parameters([model])

    with pytest.raises(ValueError, match="make an averager for each model"):
        run_threads(2, work)


def test_a_model_in_new_arrays_may_return_to_earlier_ones():
    def work(comm):
        averager = ModelAverager(every(40), comm)
        w = best = np.zeros(4)
        for step in range(1, 41):
            w = best if step % 3 == 0 else w + comm.rank
            averager.average_parameters([w])
        return w.tolist()

    assert run_threads(2, work) == [[0.5] * 4] * 2


def test_tied_weights_may_come_in_any_sequence():
    def work(comm):
        w = np.full(2, float(comm.rank))
        averager = ModelAverager(every(6), comm)
        for params in [[w, w], iter([w, w]), (w, w)] * 2:
            averager.average_parameters(params)
        return w.tolist()

    assert run_threads(2, work) == [[0.5, 0.5]] * 2


class Descent:
    def __init__(self, w, **group):
        self.w = w
        self.param_groups = [{"params": [w, np.ones(3)], **group}]

    def step(self, grad):
        self.w -= self.param_groups[0].get("lr", 0.5) * grad


class Rebinding(Descent):
    def step(self, grad):
        self.w = self.w - 0.5 * grad


@pytest.mark.parametrize("start", ["equal", "apart", "warm-up", "uneven"])
def test_an_optimizer_that_replaces_its_arrays_is_refused_in_the_flush(workers, start):
    def body(comm):
        inner = Rebinding(np.full(1, float(comm.rank if start == "apart" else 0)))
        averager = PeriodicModelAverager(4, 2 * (start == "warm-up"), comm)
        optimizer = PostLocalSGDOptimizer(inner, averager)
        if start == "equal":
            optimizer.flush()

        def train():
            with optimizer.uneven() if start == "uneven" else nullcontext():
                for _ in range(0 if start == "uneven" and comm.rank == 0 else 110):
                    optimizer.step(np.ones(1))
            optimizer.flush()

        if comm.size > 1:
            with pytest.raises(ValueError, match=r"Rebinding.step\(\) must train the arrays in"):
                train()

    workers.run(body)


class Listing(Descent):
    def step(self, grad):
        self.w = self.param_groups[0]["params"][0] = self.w - 0.5 * grad


class Accumulating(Descent):
    count = 0

    def step(self, grad):
        self.count += 1
        if self.count == 105:
            self.w -= grad


class WithRate(Descent):
    lr = 0.0

    def step(self, grad):
        self.w -= self.lr * grad


class Lasso(Descent):
    def step(self, grad):
        super().step(grad)
        self.w[:] = np.sign(self.w) * np.maximum(abs(self.w) - 5, 0)


def returning_updates(w):
    return SimpleNamespace(w=w, param_groups=[{"params": [w]}], step=lambda grad: -0.5 * grad)


@pytest.mark.parametrize(
    ("make", "gradients", "expected"),
    [
        (Descent, (1, 1), -54),
        (Listing, (1, 1), -54),
        (returning_updates, (1, 1), -54),
        (Accumulating, (1, 1), -1),
        (lambda w: Descent(w, lr=0.0), (1, 1), 0),
        (WithRate, (1, 1), 0),
        (Descent, (0, 0), 0),
        (Descent, (0, 1), -27),
        (Lasso, (1, 1), 0),
    ],
    ids=[
        "one frozen array",
        "new arrays in the groups",
        "the loop applies the updates",
        "a late first update",
        "a rate of 0",
        "a rate of 0 in an attribute",
        "converged",
        "a worker without samples",
        "a lasso whose solution is zero",
    ],
)
def test_optimizers_that_change_little_or_nothing_are_accepted(make, gradients, expected):
    def work(comm):
        inner = make(np.zeros(1))
        optimizer = PostLocalSGDOptimizer(inner, PeriodicModelAverager(4))
        optimizer.flush()
        for _ in range(108):
            update = optimizer.step(np.full(1, gradients[comm.rank]))
            if update is not None:
                inner.w += update
        optimizer.flush()
        return inner.w.item()

    assert run_threads(2, work) == [expected] * 2
