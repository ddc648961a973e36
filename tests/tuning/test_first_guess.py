"""Cold first steps make quantized gradients look affordable; the first warm one corrects that."""

import numpy as np
import pytest

from localsgd import Arena, AutoSGD, optim
from localsgd.simulate import Link, simulate

SHAPE = (256, 256)


def train(seconds, exact_s, synchronous=False, **options):
    """Returns the settings by step, and the weights. ``seconds`` are those of forward passes."""

    def work(comm):
        params = Arena({"w": np.zeros(SHAPE, np.float32)}, comm)
        optimizer = AutoSGD(optim.Adam(params, lr=1e-3), synchronous=synchronous, **options)
        plan = optimizer.averager.rule.plan
        random = np.random.default_rng(comm.rank)
        for _ in seconds:
            if plan.chooser is not None:
                plan.chooser.describe_step(0.0, factor=3)  # as wrap does
            params.grad.flat[:] = random.normal(size=params.flat.size)
            optimizer.step()
        return {step: each.options() for step, each in plan.past.items()}, params.flat.tobytes()

    link = Link("wan", 32 * float(np.prod(SHAPE)) / exact_s, 1e-4)
    delays = {(rank, step): each for rank in (0, 1) for step, each in enumerate(seconds, 1)}
    return simulate(work, workers=2, network=[link], step_time_s=0.0, stragglers=delays).results[0]


@pytest.mark.parametrize("cold_steps", [1, 2])
def test_the_first_warm_step_is_local_and_the_settings_repeat_the_run(cold_steps):
    seconds = [4.0] * cold_steps + [1.0] * 12
    settings, weights = train(seconds, exact_s=80)
    assert settings[0].keys() == {"bits"}
    assert settings[cold_steps]["period"] == 8
    assert train(seconds, exact_s=80, settings=settings)[1] == weights


@pytest.mark.parametrize(("exact_s", "options"), [(25, {}), (80, {"synchronous": True})])
def test_gradients_keep_their_trial_if_they_could_win_or_must_stay(exact_s, options):
    settings, _ = train([4.0, 1.0, 1.0], exact_s, **options)
    assert [*settings] == [0]
    assert settings[0].keys() == {"bits"}
