"""Rounds that follow a plan give the values of their formulas."""

from itertools import product

import numpy as np
import pytest

from localsgd import Arena, HierarchicalModelAverager, ModelAverager, every, outer, run_threads

pytestmark = pytest.mark.main


def test_a_dict_with_a_further_key_is_averaged_whole(arithmetic):
    def work(comm):
        params = {"w": np.zeros(2)}
        averager = ModelAverager(every(1), comm)
        for _ in range(3):
            averager.average_parameters(params)
        params["b"] = np.full(1, 2.0 * comm.rank)
        averager.average_parameters(params)
        return params["b"].item()

    assert run_threads(2, work) == [1, 1]


@pytest.mark.parametrize(
    ("hosts", "length", "has_arena"), [*product(["2", "1+1", "2+1"], [7, 300_000], [False, True])]
)
def test_each_value_has_its_own_anchor_and_momentum(hosts, length, has_arena):
    """Value i starts at -i, and each step adds i. With momentum, rounds add (1 + 3/2 + 7/4) i."""
    moves = np.arange(3.0 * length).reshape(3, length)

    def work(comm):
        arrays = [-row for row in moves]
        params = Arena(arrays, comm) if has_arena else arrays
        arrays = list(params.values()) if has_arena else arrays
        averager = ModelAverager(every(1), comm, outer=outer.SGD(1.0, momentum=0.5))
        averager.begin(params)
        for _ in range(3):
            for array, row in zip(arrays, moves, strict=True):
                array += row
            averager.average_parameters(params)
        return np.array_equal(arrays, (4.25 - 1) * moves)

    size = sum(map(int, hosts.split("+")))
    assert run_threads(size, work, hosts=hosts) == [True] * size


def test_each_level_weighs_the_samples_since_its_own_last_round(arithmetic):
    """Pairs average after each step, and all four after steps 1, 5, 9 and 13."""
    samples = np.random.default_rng(0).integers(1, 9, (13, 4))

    def work(comm):
        w = np.zeros(1)
        averager = HierarchicalModelAverager({1: 2, 4: 4}, comm=comm)
        values = []
        for of_step in samples:
            w += comm.rank
            averager.record_samples(of_step[comm.rank])
            averager.average_parameters(w)
            values.append(w.item())
        return values

    w = np.zeros(4)
    since_all = np.zeros(4)
    expected = []
    for index, of_step in enumerate(samples):
        w += np.arange(4)
        since_all += of_step
        if index % 4 == 0:
            w[:] = np.average(w, weights=since_all)
            since_all[:] = 0
        else:
            for pair in slice(0, 2), slice(2, 4):
                w[pair] = np.average(w[pair], weights=of_step[pair])
        expected.append(w.copy())
    np.testing.assert_allclose(np.transpose(run_threads(4, work)), expected, rtol=1e-12)
