"""The choice between gradients and local steps: from plain numbers, and on simulated links."""

from dataclasses import replace

import numpy as np
import pytest

from localsgd import Arena, AutoSGD, optim, run_threads
from localsgd.simulate import Cluster, Link, Workload, plan, simulate
from localsgd.tuning.efficiency import efficiency
from localsgd.tuning.forecast import Costs, Trainee, choose
from localsgd.tuning.setting import Setting

pytestmark = [pytest.mark.main, pytest.mark.ci]

TWO = Trainee(workers=2, hosts=2)
SHAPE = 4, 128, 128


def kind_of(setting):
    return "local" if setting.period else setting.bits


@pytest.mark.parametrize(
    ("exact_s", "changes", "kind"),
    [
        (0.11, {}, None),
        # 8 bits take 1.031, and 4 bits 1.015 / 0.98 = 1.036.
        (0.12, {}, 8),
        # 4 bits take 1.0375 / 0.98 = 1.059, and 2 bits 1.019 / 0.95 = 1.072.
        (0.3, {}, 4),
        # Local steps take at least 1 / 0.88, which is not a tenth less than 1.19 / 0.95.
        (3, {}, 2),
        (6, {}, "local"),
        # Four workers make less progress in local steps, although each sends to three others.
        (4, {"workers": 4, "hosts": 4}, 2),
        (1000, {"synchronous": True}, 2),
        # 2 bits wait for half of the time at 16.
        (15, {"untested": "Lion"}, 2),
        (17, {"untested": "Lion"}, "local"),
        # Vectors stay exact in fewer bits.
        (0.3, {"exact_share": 1.0}, 8),
    ],
)
def test_it_takes_the_least_time_to_the_loss(exact_s, changes, kind):
    costs = Costs(step_s=1, exact_s=exact_s, compressed_s=0.001)
    assert kind_of(choose(costs, replace(TWO, **changes), 0.1)) == kind


def test_efficiencies_lie_between_those_of_the_table():
    assert efficiency(Setting(period=16), workers=8) == pytest.approx((0.63 + 0.435) / 2)


def train(comm, steps=24, inner=optim.AdamW, state=None, synchronous=False, **options):
    params = Arena({f"w{i}": np.zeros(SHAPE[1:], np.float32) for i in range(SHAPE[0])}, comm)
    training = AutoSGD(inner(params, lr=0.01), synchronous=synchronous, **options)
    if state is not None:
        training.load_state_dict(state[comm.rank])
    random = np.random.default_rng(comm.rank)
    for _ in range(steps):
        params.grad.flat[:] = params.flat - random.random(params.flat.size, np.float32)
        training.step()
    return training.averager.rule.plan.past, params.flat.tobytes(), training.state_dict()


def on_link(exact_s, **options):
    network = f"wan={32 * np.prod(SHAPE) / exact_s:.0f}bit/s,0.1ms"
    return simulate(
        lambda comm: train(comm, **options), workers=2, step_time_s=1.0, network=network
    ).results


@pytest.mark.parametrize(("exact_s", "kinds"), [(0.3, [4]), (2, [4, 2]), (10, [2, "local"])])
def test_trials_end_with_the_setting_of_a_plan_and_their_line_repeats_them(exact_s, kinds):
    (past, weights, _), _ = on_link(exact_s)
    assert [kind_of(setting) for setting in past.values() if setting != Setting()] == kinds
    given = {step: setting.options() for step, setting in past.items()}
    assert run_threads(2, lambda comm: train(comm, settings=given), hosts="1+1")[0][1] == weights

    cluster = Cluster(2, 1, None, Link("wan", 32e8 / exact_s, 1e-4))
    planned = plan(Workload(cluster, 10**8, 1.0, 1000)).automatic.candidate.settings
    assert planned.startswith(
        "period" if "local" in kinds else f"gradients, every step, {kinds[-1]}"
    )


def test_a_settled_choice_is_not_tried_again():
    (past, *_), _ = on_link(2, steps=150)
    assert max(past) < 12


@pytest.mark.long
@pytest.mark.parametrize(("exact_s", "kind"), [(2, 2), (10, "local")])
def test_nor_in_2000_steps_with_evaluations_and_with_saves_on_one_rank(exact_s, kind):
    pauses = {(rank, step): 30.0 for rank in (0, 1) for step in range(50, 2000, 50)}
    pauses |= {(0, step): 60.0 for step in range(77, 2000, 130)}
    link = {"network": f"wan={32 * np.prod(SHAPE) / exact_s:.0f}bit/s,0.1ms", "stragglers": pauses}
    job = simulate(lambda comm: train(comm, 2000)[0], workers=2, step_time_s=1.0, **link)
    step, setting = max(job.results[0].items())
    assert step < 12 and kind_of(setting) == kind


def test_synchronous_keeps_one_model_on_any_link_also_after_a_local_checkpoint():
    local = [state for *_, state in on_link(100, steps=3)]
    for state in (None, local):
        (past, first, _), (_, second, _) = on_link(100, synchronous=True, state=state)
        assert kind_of(past[max(past)]) == 2 and first == second


def test_synchronous_refuses_given_local_steps():
    with pytest.raises(ValueError, match="synchronous=True allows no setting with a period"):
        run_threads(1, lambda comm: train(comm, synchronous=True, settings={9: {"period": 8}}))


class Homemade(optim.AdamW):
    def step(self, closure=None):
        return super().step(closure)


def test_each_trial_has_one_line_and_the_choice_has_their_times(caplog):
    """2 bits and their scales take 0.068 of the 10 s."""
    on_link(10, steps=80)
    *trials, choice, details = caplog.messages
    assert [len(trial.splitlines()) for trial in trials] == [1, 1]
    rounds = "a round in 2 bits every 8 steps in the background"
    first, line = choice.splitlines()
    gradients, local, notes = details.split("\n  ")
    assert first.endswith(f"from step 5 on workers use {rounds}. To repeat this run:")
    assert gradients.startswith("With synchronous steps in 2 bits, a step took 1.68 s")
    assert local == f"With {rounds}, a step took 1 s, for an assumed 88% of DDP's progress."
    assert "outer momentum" in notes and trials[-1].endswith(line.strip())
    assert "Local steps assume similar data on all hosts" in notes


def test_the_choice_names_an_untested_optimizer(caplog):
    on_link(40, steps=60, inner=Homemade)
    assert "untested with Homemade" in caplog.messages[-1]
