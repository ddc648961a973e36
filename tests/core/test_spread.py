"""``spread_of`` is the root mean square distance of the workers from their mean."""

import math

import numpy as np
import pytest

from localsgd import Arena, ModelAverager, Telemetry, Workers, every, run_threads
from localsgd.operations.telemetry import read_runs
from localsgd.operations.telemetry.summary import spread_of

FORMS = {
    "dict": lambda w, b, comm: {"w": w, "layers": [b, None]},
    "tied": lambda w, b, comm: [w, b, w],
    "iterator": lambda w, b, comm: iter([w, b]),
    "arenas": lambda w, b, comm: [
        Arena({"w": w}, comm, start="keep"),
        Arena({"b": b}, comm, start="keep"),
    ],
}


@pytest.mark.parametrize("form", FORMS)
def test_two_workers_that_are_10_apart_have_a_spread_of_5(form):
    def work(comm):
        w = np.full(1, 6.0 * comm.rank)
        b = np.full(1, 8 * comm.rank, np.float16)
        averager = ModelAverager(every(4), comm)
        spread = averager.spread_of(FORMS[form](w, b, comm))
        return spread, w.item(), averager.step, averager.rounds

    assert run_threads(2, work) == [(5, 0, 0, 0), (5, 6, 0, 0)]


def test_the_parts_of_a_worker_add_up():
    def work(comm):
        workers = Workers.of(2, comm)
        params = Arena(np.zeros(1), workers)
        params.flat[:] = (6, 8)[workers.part] * workers.rank
        return ModelAverager(every(4), workers).spread_of(params)

    assert run_threads(4, work) == [5] * 4


def test_it_is_what_telemetry_reports_also_with_weights(tmp_path):
    """The mean of 0 and 4 with weights 1 and 3 is 3, so the distances are 3 and 1."""

    def work(comm):
        averager = ModelAverager(every(1), comm)
        w = np.full(1, 4.0 * comm.rank)
        averager.record_samples(1 + 2 * comm.rank)
        with Telemetry(tmp_path, averager, spread=every(1)):
            spread = averager.spread_of(w)
            averager.average_parameters(w)
        return spread

    assert run_threads(2, work) == [math.sqrt(5)] * 2
    (run,) = read_runs(tmp_path)
    assert spread_of(run)[0][1] == math.sqrt(5)


def test_a_diverged_worker_gives_nan_without_a_guard():
    def work(comm):
        return ModelAverager(every(4), comm, guard=None).spread_of(np.array([np.nan]))

    assert np.isnan(run_threads(2, work)).all()
