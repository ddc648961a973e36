"""The choice in seeded jobs with costs that its forecast does not know."""

import math
from dataclasses import replace
from random import Random

import numpy as np
import pytest

from localsgd.auto import Costs, Setting, Trainee
from localsgd.auto.choice import Choice
from localsgd.auto.efficiency import efficiency
from localsgd.auto.table import EXACT, Forecast, next_setting
from localsgd.auto.timing import Lap, Timing, kept_steps, summary

GRADIENTS = [Setting(bits=bits) for bits in (None, 4, 2)]
ROUNDS = [Setting(period, 2, 4, period // 4) for period in (8, 12, 16, 24, 32, 48, 64)]


class Job:
    """Its costs are in bare steps."""

    def __init__(self, seed):
        self.random = random = Random(seed)

        def sometimes(most):
            return random.uniform(0, most) * (random.random() < 0.4)

        self.step_s = 10 ** random.uniform(-1.3, 0.5)
        self.hosts = random.choice([2, 2, 2, 4])
        self.link = 10 ** random.uniform(-1.5, 2.2)
        self.probed_link = self.link * random.uniform(0.7, 1.3)
        self.overlap = random.uniform(0, 2 / 3)
        self.codec = sometimes(1.5)
        self.idle_gpu = sometimes(1)
        # Only synchronous steps have gathers, but all have the program's collectives.
        self.gathers = sometimes(0.7)
        self.collectives = sometimes(0.5)
        self.handling = sometimes(0.8)
        self.noise = random.uniform(0, 0.1)
        self.drift = sometimes(0.15)
        self.pause_steps = random.randint(50, 500)

    def lap(self, setting):
        bare = 1 + self.collectives
        copies = self.hosts / 2 if setting.direct or not setting.period else 1
        sending = self.link * (copies * (setting.bits + 0.1) / 32 if setting.bits else 1)
        if setting.period:
            late = max(0, sending - setting.fragments * setting.delay * bare)
            wait = (late + self.handling) / setting.period
            return Lap(bare + wait, bare, wait)
        wait = max(0.05 * sending, sending - self.overlap) + self.gathers
        if not setting.bits:
            return Lap(bare + wait, bare, wait)
        return Lap(bare + wait + self.codec + self.idle_gpu, bare, wait + self.codec)

    def cost(self, setting):
        return self.lap(setting).whole_s / efficiency(setting, self.hosts)

    def timed_lap(self, usual, step):
        speed = self.step_s * (1 + self.drift * math.sin(step / 100))
        more = self.random.gauss(0, self.noise) + 100 * (step % self.pause_steps == 9)
        wait = usual.wait_s * self.random.gauss(1, self.noise)
        whole = usual.whole_s + more + wait - usual.wait_s
        return Lap(speed * whole, speed * (usual.bare_s + more), speed * wait)

    def forecast(self, bare_s):
        costs = Costs(bare_s, self.probed_link * self.step_s, 1e-4, reserve=0.3, overlap=2 / 3)
        return Forecast(costs, Trainee(workers=self.hosts, hosts=self.hosts), 0.1)


def train(job, steps):
    """The settings of all steps, and the step after which the choice first settled."""
    cold_step_s = job.step_s * (1 + job.collectives) * job.random.uniform(1, 2)
    setting = next_setting({}, None, job.forecast(cold_step_s)) if job.link > 2 else EXACT
    choice, settings, laps, settled = Choice(), [setting] * 2, [], None
    count = 2
    while len(settings) < steps or settled is None:
        usual = job.lap(setting)
        settings += [setting] * count
        last_steps = range(len(settings) - min(count, kept_steps(setting)), len(settings))
        laps = [*laps, *(job.timed_lap(usual, step) for step in last_steps)][-kept_steps(setting) :]
        timing = Timing.of([summary(laps, setting)], setting)
        if choice.is_settled and choice.has_changed(setting, timing, count * timing.pace_s, 0.1):
            choice = Choice()
        if not choice.is_settled:
            choice.table[setting] = timing
            wanted = next_setting(choice.table, setting, job.forecast(timing.bare_s))
            if wanted != setting:
                setting, laps = wanted, []
                settings += [setting] * 2
                count = 6 if setting.period else 2
                continue
            if timing.is_complete:
                choice.settle(timing)
                settled = settled or len(settings)
        count = choice.steps_to_review(setting, timing, 0)
        assert len(settings) < 10_000
    return settings, settled


def outcome(job):
    """The cost beyond the best setting's, the bare steps that trials lose, and the switches."""
    settings, _ = train(job, 0)
    chosen = settings[-1]
    # Local steps must be a tenth better, and exact gradients may wait for a tenth.
    rounds = (replace(each, direct=job.hosts == 2) for each in ROUNDS)
    best = min(*map(job.cost, GRADIENTS), min(map(job.cost, rounds)) / 0.9)
    lost = sum(job.cost(each) / job.cost(chosen) - 1 for each in settings)
    return job.cost(chosen) / best, lost, sum(map(Setting.__ne__, settings, settings[1:]))


@pytest.mark.parametrize(
    "count",
    [
        pytest.param(200, marks=pytest.mark.main),
        pytest.param(3000, marks=pytest.mark.long),
    ],
)
def test_it_soon_settles_near_the_best_setting(count):
    costs, lost, switches = np.array([outcome(Job(seed)) for seed in range(count)]).T
    # The margin, and 5 % more.
    assert np.quantile(costs, 0.99) <= 1.10 and costs.max() <= 1.15
    assert np.quantile(lost, 0.95) <= 12 and lost.max() <= 30
    assert switches.mean() <= 2 and switches.max() <= 6


@pytest.mark.long
def test_it_stays_for_2000_steps_with_evaluations_and_drift():
    for seed in range(200):
        settings, settled = train(Job(seed), 2000)
        assert len({*settings[settled - 1 :]}) == 1, seed
