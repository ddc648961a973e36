"""The arrays of a dict are matched by name: between ranks, in the wrapper and in a loaded state."""

import copy

import numpy as np
import pytest

from localsgd import ModelAverager, PostLocalSGDOptimizer, codecs, every, outer

SIZES = {"a": 6, "b": 6, "c": 3}
OPTIONS = {
    "mean": dict,
    "outer": lambda: {"outer": outer.SGD(0.5, momentum=0.5), "compress": codecs.Int8()},
}


class Descent:
    def __init__(self, params, rank):
        self.param_groups = [{"params": params}]
        self.rank = rank

    def step(self):
        for name, array in self.param_groups[0]["params"].items():
            array -= 0.25 * (array - ord(name) - self.rank * np.arange(array.size))


class Job:
    def __init__(self, comm, order, options, wraps):
        self.params = {name: np.full(SIZES[name], 1.0 * ord(name)) for name in order}
        self.averager = ModelAverager(every(2), comm, **OPTIONS[options]())
        self.inner = Descent(self.params, comm.rank)
        self.saved = PostLocalSGDOptimizer(self.inner, self.averager) if wraps else self.averager

    def begin(self):
        if self.saved is self.averager:
            self.averager.begin(self.params)
        return self

    def train(self, steps):
        for _ in range(steps):
            if self.saved is self.averager:
                self.inner.step()
                self.averager.average_parameters(self.params)
            else:
                self.saved.step()
        return {name: array.tolist() for name, array in self.params.items()}


@pytest.mark.parametrize(("options", "wraps"), [("mean", True), ("outer", True), ("outer", False)])
def test_ranks_and_resumed_jobs_may_have_any_order(workers, options, wraps):
    def body(comm):
        expected = Job(comm, "cba", options, wraps).begin().train(6)
        first = Job(comm, "cab" if comm.rank else "cba", options, wraps).begin()
        values = first.train(3)
        state = copy.deepcopy(first.saved.state_dict())
        assert first.train(3) == expected
        for has_trained in (False, True):
            resumed = Job(comm, "bca" if comm.rank else "abc", options, wraps)
            if has_trained:
                resumed.begin().train(2)
            for name, array in resumed.params.items():
                array[:] = values[name]
            resumed.saved.load_state_dict(copy.deepcopy(state))
            if not has_trained:
                resumed.begin()
            assert resumed.train(3) == expected

    workers.run(body)


@pytest.mark.parametrize("options", OPTIONS)
def test_arrays_that_the_optimizer_gets_later_are_matched_by_name(workers, options):
    def body(comm):
        def trained(order):
            job = Job(comm, "c", options, wraps=True)
            job.train(2)
            job.params.update({name: np.zeros(6) for name in order})
            job.saved.restart()
            return job.train(4)

        assert trained("ba" if comm.rank else "ab") == trained("ab")

    workers.run(body)


def test_tied_arrays_may_have_any_order(workers):
    def body(comm):
        w = np.zeros((2, 3))
        params = {"in": w, "out": w.T} if comm.rank else {"out": w.T, "in": w}
        averager = ModelAverager(every(1), comm, outer=outer.SGD(0.5))
        averager.begin(params)
        w += np.arange(6).reshape(2, 3)
        averager.average_parameters(params)
        assert w.ravel().tolist() == [0, 0.5, 1, 1.5, 2, 2.5]

    workers.run(body)


def test_keys_that_differ_between_ranks_are_matched_by_position_in_the_wrapper(workers):
    def body(comm):
        class Still(Descent):
            def step(self):
                pass

        params = {f"x{comm.rank % 2}{comm.rank}": np.zeros(2), f"x0z{comm.rank}": np.ones(2)}
        PostLocalSGDOptimizer(Still(params, 0), ModelAverager(every(1), comm)).step()
        assert [array.tolist() for array in params.values()] == [[0, 0], [1, 1]]

    workers.run(body)
