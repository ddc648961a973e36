"""Checkpoints next to a freeze in numpy, under a ``Survival``."""

from copy import deepcopy
from itertools import product

import numpy as np
import pytest

from localsgd import Arena, AutoSGD, DiLoCo, SlowMo, Survival, codecs, optim, run_threads
from support.marked import long

ROUNDS = {0: {"period": 2, "bits": 4, "outer_momentum": 0.5, "delay": 1, "direct": True}}
METHODS = {
    "SlowMo": lambda inner, comm: SlowMo(inner, 2, compress=codecs.E3M0(), comm=comm),
    "DiLoCo": lambda inner, comm: DiLoCo(inner, 2, comm=comm),
    "AutoSGD": lambda inner, comm: AutoSGD(inner, comm=comm, settings=ROUNDS),
}
# The trained parameters from a step on.
CHANGES = {3: "ac", 6: "abc", 7: "bc"}


def train(comm, method, resumed_at=None, saves_first=False, order="load"):
    def start():
        params = Arena({name: np.ones(5) for name in "abc"}, comm)
        return params, METHODS[method](optim.SGD(params, lr=0.1, momentum=0.5), comm)

    def change(step):
        if step in CHANGES:
            training.param_groups[0]["params"] = [*CHANGES[step]]

    params, training = start()
    Survival(training)
    for step in range(12):
        if not (step == resumed_at and saves_first):
            change(step)
        if step == resumed_at:
            values, state = deepcopy([params.flat, training.state_dict()])
            params, training = start()
            for earlier in range(step + (not saves_first)):
                change(earlier)
            survival = None if order == "load" else Survival(training)
            params.flat[...] = values
            if order == "hold":
                survival.hold(lambda state=state, it=training: it.load_state_dict(state))
            else:
                training.load_state_dict(state)
            survival = survival or Survival(training)
            change(step)
        # Each gradient depends on all parameters, so it shows when a frozen one gets its mean.
        targets = np.random.default_rng([step, comm.rank]).normal(size=15)
        params.grad.flat[...] = params.flat + params.flat.mean() - targets
        training.step()
    return params.flat.tolist()


@pytest.mark.parametrize("method", ["AutoSGD", *long("SlowMo", "DiLoCo")])
def test_a_run_resumes_bit_for_bit_before_and_after_each_change(method):
    def work(comm):
        wanted, ways = (
            train(comm, method),
            product(CHANGES, (False, True), ("load", "hold", "late")),
        )
        return [how for how in ways if train(comm, method, *how) != wanted]

    assert run_threads(2, work, hosts="1+1", fault_tolerant=True) == [[], []]
