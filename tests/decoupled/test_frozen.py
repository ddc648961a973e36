"""Asynchronous training does not move frozen parameters."""

from __future__ import annotations

import numpy as np
import pytest

from localsgd import (
    Arena,
    DecoupledAverager,
    DecoupledDiLoCo,
    PostLocalSGDOptimizer,
    Quorum,
    optim,
    outer,
    run_threads,
)
from support.watchdog import WAIT_S


@pytest.mark.parametrize("frozen_after", [0, 5])
def test_neither_outer_momentum_nor_outer_decay_moves_them(frozen_after):
    def body(comm):
        params = Arena({name: np.ones(2) for name in "abc"}, comm)
        decaying = outer.using(optim.SGD, lr=0.5, momentum=0.5, weight_decay=0.1)
        averager = DecoupledAverager(2, 2, comm, outer=decaying, on_time=True)
        training = PostLocalSGDOptimizer(optim.SGD(params, lr=0.1), averager)

        def train(steps):
            for _ in range(steps):
                params.grad.flat[:] = 1 + comm.rank
                training.step()

        train(frozen_after)
        training.flush()
        before = {name: values.copy() for name, values in params.items()}
        training.param_groups[0]["params"] = ["a", "c"]
        train(9)
        training.flush()
        return [name for name in params if (params[name] != before[name]).any()]

    assert run_threads(2, body, deadline_s=WAIT_S) == [["a", "c"]] * 2


def test_the_samples_of_the_first_step_after_freezing_count():
    def body(comm):
        params = Arena({name: np.ones(2) for name in "ab"}, comm)
        averager = DecoupledAverager(9, 1, comm)
        training = PostLocalSGDOptimizer(optim.SGD(params, lr=0.1), averager)
        for names, samples in ((["a", "b"], 10), (["a"], 100)):
            training.param_groups[0]["params"] = names
            averager.record_samples(samples)
            training.step()
            assert averager.merged_samples == (0 if samples == 10 else 20)
        training.flush()
        return averager.merged_samples

    assert run_threads(2, body, deadline_s=WAIT_S) == [220, 220]


def test_a_recorded_run_resumes_from_a_state_with_frozen_parameters_in_its_fragments(tmp_path):
    """Earlier releases saved such states. The result is that of a parameter with gradient 0."""

    def work(comm, freezes):
        params, saved = Arena({"a": np.ones(5), "b": np.ones(4), "c": np.ones(3)}, comm), None
        for number in range(3):
            options = {"on_time": True, "quorum": Quorum(2), "log": tmp_path / f"{freezes}{number}"}
            training = DecoupledDiLoCo(optim.SGD(params, lr=0.05), 4, 2, **options)
            if saved:
                training.load_state_dict(saved)
                training.param_groups[0]["params"] = ["b", "c"] if freezes else ["a", "b", "c"]
            for _ in range(6):
                params.grad.flat[5:] = params.flat[5:] - comm.rank
                training.step()
            training.flush()
            saved = training.state_dict()
            if freezes and not number:
                saved["averager"]["frozen"] = ["a"]
        return params.flat.tolist()

    assert run_threads(2, work, True) == run_threads(2, work, False)
