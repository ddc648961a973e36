"""In float16 and bfloat16, the mean is rounded after the outer step.

One of four workers moves by one unit in the last place in every round. The mean moves by a quarter
of it, which rounding would lose and momentum adds up.
"""

from __future__ import annotations

from collections import defaultdict

import ml_dtypes
import numpy as np
import pytest

from localsgd import Arena, ModelAverager, StreamingAverager, codecs, every, outer, run_threads
from localsgd.averagers import MovesAverager
from support.by_hand import heloco, nesterov

pytestmark = pytest.mark.main

ROUNDS = 30


class Plain(MovesAverager):
    def __init__(self, schedule, comm):
        super().__init__(schedule, comm, "plain")

    def merge(self, index, arena, kept, group, weight, label):
        delta = kept["anchor"] - arena.flat
        group.allreduce(delta, "mean")
        return delta, {}


OUTERS = {
    "DiLoCo": (lambda: outer.SGD(0.7, momentum=0.9, nesterov=True), nesterov),
    "HeLoCo": (outer.HeLoCo, heloco),
}
AVERAGERS = {
    "whole": lambda comm, **options: ModelAverager(every(1), comm, **options),
    "merge": lambda comm, **options: ModelAverager(every(1), comm, merge=Plain, **options),
    "streaming": lambda comm, **options: StreamingAverager(1, 1, comm, **options),
}


def written_out(formula, dtype, units):
    anchor, state = np.ones(5, dtype), defaultdict(float)
    delta = np.full(5, -units * float(ml_dtypes.finfo(dtype).eps) / 4, np.float32)
    for _ in range(ROUNDS):
        anchor = (anchor.astype(np.float32) - formula(state, delta)).astype(dtype)
    assert anchor[0] > 1
    return anchor.tolist()


def trained(comm, make, dtype, units):
    params, averager = Arena({"w": np.ones(5, dtype)}, comm), make(comm)
    averager.begin(params)
    for _ in range(ROUNDS):
        params["w"] += dtype(units * float(ml_dtypes.finfo(dtype).eps) * (comm.rank == 0))
        averager.average_parameters(params)
    return params["w"].tolist()


@pytest.mark.parametrize("hosts", ["4", "2+2", "3+1", "1+1+1+1"])
@pytest.mark.parametrize("dtype", [ml_dtypes.bfloat16, np.float16])
@pytest.mark.parametrize("kind", AVERAGERS)
@pytest.mark.parametrize("name", OUTERS)
def test_an_outer_step_gets_the_mean_before_it_is_rounded(name, kind, dtype, hosts):
    # HeLoCo's steps are smaller.
    (make_outer, formula), units = OUTERS[name], 1 if name == "DiLoCo" else 2

    def make(comm):
        return AVERAGERS[kind](comm, outer=make_outer())

    found = run_threads(4, trained, make, dtype, units, hosts=hosts)
    assert found == [written_out(formula, dtype, units)] * 4


def test_the_mean_of_a_host_is_not_rounded_before_it_is_compressed():
    def make(comm):
        return ModelAverager(
            every(1), comm, outer=OUTERS["DiLoCo"][0](), compress=codecs.TopK(1, 1)
        )

    found = run_threads(4, trained, make, ml_dtypes.bfloat16, 1, hosts="2+2")
    assert found == [written_out(nesterov, ml_dtypes.bfloat16, 1)] * 4


def test_a_saved_round_keeps_its_mean_unrounded():
    def work(comm, resumes):
        params = Arena({"w": np.ones(5, ml_dtypes.bfloat16)}, comm)
        averager = None
        for _ in range(ROUNDS):
            if averager is None or resumes:
                saved = averager and averager.state_dict()
                averager = StreamingAverager(2, 1, comm, outer=outer.HeLoCo(), delay=1)
                saved and averager.load_state_dict(saved)
                averager.begin(params)
            params["w"] += params.dtype.type(2.0**-6 * (comm.rank == 0))
            averager.average_parameters(params)
        return params["w"].tolist()

    assert run_threads(4, work, True) == run_threads(4, work, False)
