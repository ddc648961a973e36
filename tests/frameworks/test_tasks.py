"""The benchmark of tasks: its fast simulation gives the library's results."""

from __future__ import annotations

from dataclasses import replace

import jax.numpy as jnp
import optax
import pytest

from benchmarks.tasks.baselines import efficiency
from benchmarks.tasks.library import trained
from benchmarks.tasks.rules import automatic
from benchmarks.tasks.simulation import simulated
from benchmarks.tasks.suite import TASKS
from localsgd import solo
from localsgd.jax import Optax
from localsgd.tuning.inner_optimizer import kind_of

pytestmark = pytest.mark.limit_s(300)


@pytest.mark.parametrize(
    ("name", "workers"), [("other text", 2), ("Muon", 8), ("characters, SGD", 2), ("RMSprop", 2)]
)
def test_the_simulation_ends_with_the_loss_of_the_library(name, workers):
    task = replace(TASKS[name], steps=30, lr=TASKS[name].lr / 4)
    setting = automatic(task, workers, 8)
    setting = replace(setting, moment_period=setting.moment_period and 16)
    # Blocks of the codec begin at other places, so with it the results are only alike.
    for own, tolerance in ((setting, 2e-2), (replace(setting, bits=None, direct=False), 1e-3)):
        found = trained(task, workers, 1, 0, {0: own.options()}).loss
        assert found == pytest.approx(simulated(task, own, workers, 0), rel=tolerance)


def test_efficiency_is_the_share_of_synchronous_steps_with_the_same_loss():
    curve = [64, 32, 16, 8, 4, 3, 2, 2.5]
    assert [efficiency(it, curve) for it in (4, 128**0.5, 99)] == pytest.approx(
        [1 / 2, 32**-0.5, 1 / 32]
    )


def test_the_kind_of_an_optax_transformation_shows_in_its_state():
    kinds = {
        optax.chain(optax.clip_by_global_norm(1), optax.adamw(lambda step: 0.1)): "optax",
        optax.sgd(0.1, momentum=0.9): "sgd",
        optax.lion(0.1): "other",
        optax.contrib.schedule_free_adamw(0.1): "other",
    }
    for transformation, kind in kinds.items():
        assert kind_of([Optax({"w": jnp.zeros(2)}, transformation, comm=solo())]) == kind
