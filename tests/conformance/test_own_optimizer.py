"""``PostLocalSGDOptimizer`` wraps an optimizer that a program has written for its own arrays."""

import io

import numpy as np
import pytest

from localsgd import (
    GradientStage,
    LocalSGD,
    MismatchError,
    ModelAverager,
    PeriodicModelAverager,
    PostLocalSGDOptimizer,
    Survival,
    every,
    outer,
    solo,
)


class Plain:
    def __init__(self, w):
        self.param_groups = [{"params": [w]}]

    @property
    def w(self):
        return self.param_groups[0]["params"][0]

    def step(self, grad, *, closure=None, scale=1.0):
        self.param_groups[0]["params"] = [self.w - scale * grad]
        return closure


class Momentum(Plain):
    """Its state has names that the wrapper uses, too."""

    def __init__(self, w):
        super().__init__(w)
        self.state = {"buffers": np.zeros_like(w), "step": 100}

    def step(self, grad):
        self.state = {"buffers": 0.5 * self.state["buffers"] + grad, "step": self.state["step"] + 1}
        self.w[:] -= 0.1 * self.state["buffers"]

    def state_dict(self):
        return self.state

    def load_state_dict(self, state):
        assert state.keys() == self.state.keys()
        self.state = state


@pytest.mark.parametrize("kind", ["mean", "weighted", "outer"])
def test_it_follows_the_formula_across_a_resume(workers, kind):
    def body(comm):
        def build():
            rule = outer.SGD(0.5) if kind == "outer" else None
            return PostLocalSGDOptimizer(Momentum(w), ModelAverager(every(4), comm, outer=rule))

        w = np.zeros(3)
        optimizer = build()
        ranks = np.arange(comm.size)
        expected, speeds, weights = np.zeros((3, comm.size))
        anchor = 0.0
        for step in range(1, 12):
            if step == 7:
                file = io.BytesIO()
                np.savez(file, **optimizer.state_dict())
                optimizer = build()
                file.seek(0)
                optimizer.load_state_dict(np.load(file, allow_pickle=kind != "mean"))
            if kind == "weighted":
                optimizer.averager.record_samples(1 + step * comm.rank)
            optimizer.step(w - comm.rank)
            weights += 1 + step * ranks * (kind == "weighted")
            speeds = 0.5 * speeds + expected - ranks
            expected -= 0.1 * speeds
            if step % 4 == 0:
                mean = np.average(expected, weights=weights)
                expected[:] = anchor = (anchor + mean) / 2 if kind == "outer" else mean
                weights[:] = 0
        np.testing.assert_allclose(w, expected[comm.rank], rtol=1e-12)
        assert (optimizer.state_dict()["step"], optimizer.state["step"]) == (11, 111)

    workers.run(body)


def test_step_alone_suffices_and_gets_the_arguments(workers):
    def body(comm):
        inner = Plain(np.zeros(1))
        optimizer = PostLocalSGDOptimizer(inner, PeriodicModelAverager(4, comm=comm))
        assert optimizer.step(-comm.rank, closure="result", scale=2.0) == "result"
        assert inner.w == comm.size - 1 and optimizer.optim is inner
        optimizer.skip_step()
        assert optimizer.state_dict() == {"step": 2}
        optimizer.load_state_dict({"step": 5})
        with optimizer.uneven():
            for _ in range(0 if comm.rank else 6):
                optimizer.step(-1.0)
        assert inner.w == comm.size + 5

    workers.run(body)


def test_a_bad_parameter_on_one_rank_is_refused_on_all(workers):
    def body(comm):
        inner = Plain(np.zeros(1) if comm.rank else 0.0)
        with pytest.raises((TypeError, MismatchError), match="'0' must be a plain numpy array"):
            PostLocalSGDOptimizer(inner, PeriodicModelAverager(4, comm=comm))

    workers.run(body)


def test_restart_continues_with_an_added_array():
    inner = Plain(np.zeros(1))
    optimizer = PostLocalSGDOptimizer(inner, ModelAverager(every(1), solo(), outer=outer.SGD(0.5)))
    optimizer.step(-2.0)
    inner.param_groups.append({"params": [np.ones(2)]})
    optimizer.restart()
    optimizer.step(-2.0)
    assert inner.w == 2


def test_what_needs_an_arena_is_refused_at_once():
    inner = Plain(np.zeros(1))
    averager = PeriodicModelAverager(4, comm=solo())
    with pytest.raises(TypeError, match=r"call localsgd\.average_parameters"):
        PostLocalSGDOptimizer(inner, averager, gradients=GradientStage(comm=averager.comm))
    with pytest.raises(TypeError, match="PostLocalSGDOptimizer takes one optimizer"):
        LocalSGD(inner, 4)
    with pytest.raises(TypeError, match="Survival needs an Arena"):
        Survival(PostLocalSGDOptimizer(inner, averager))
