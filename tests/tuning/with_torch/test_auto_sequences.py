"""Random sequences through the settings of ``AutoSGD``, with a ``GradScaler`` and a buffer.

After each call the workers are compared with the formulas, computed in one process without scaler.
``LOCALSGD_SEQUENCES`` and ``LOCALSGD_SEED`` are as in ``tests/support/sequences.py``.
"""

from __future__ import annotations

import os
from copy import deepcopy

import pytest
import torch
from hypothesis import HealthCheck, Phase, seed, settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, initialize, rule, run_state_machine_as_test
from torch import nn

from localsgd.torch import AutoSGD
from support.live_job import LiveJob

pytestmark = [pytest.mark.main, pytest.mark.ci]

RATE, BUFFER_PERIOD = 0.1, 5
LOCAL = st.fixed_dictionaries(
    {
        "period": st.integers(2, 4),
        "outer_momentum": st.sampled_from([0.0, 0.5]),
        "lr_factor": st.sampled_from([1.0, 0.5]),
        "buffer_period": st.just(BUFFER_PERIOD),
    }
)
# The settings after the first begin after these steps.
STARTS = (0, 4, 9, 13, 20)


class Centered(nn.Module):
    def __init__(self):
        super().__init__()
        self.weight = nn.Parameter(torch.tensor([1.0, -1.0]))
        self.register_buffer("center", torch.zeros(2))

    def forward(self, x):
        self.center.lerp_(x, 0.5)
        return (self.weight - x - self.center).square().sum() / 2


def sample(rank, step):
    return torch.randn(2, generator=torch.Generator().manual_seed(10 * step + rank))


class Worker:
    def __init__(self, comm, given):
        self.comm, self.given = comm, given
        self.build()

    def build(self):
        self.model, self.scaler = Centered(), torch.amp.GradScaler("cpu", 64.0, growth_interval=3)
        inner = torch.optim.SGD(self.model.parameters(), lr=RATE)
        self.optimizer = AutoSGD(inner, model=self.model, comm=self.comm, settings=self.given)

    def step(self, overflowing, unscales):
        rank = self.comm.rank
        self.optimizer.zero_grad()
        loss = self.model(sample(rank, self.optimizer.steps))
        self.scaler.scale(loss * (float("inf") if rank in overflowing else 1)).backward()
        if unscales:
            self.scaler.unscale_(self.optimizer)
        self.scaler.step(self.optimizer)
        self.scaler.update()

    def resume(self):
        saved = deepcopy([it.state_dict() for it in (self.model, self.optimizer, self.scaler)])
        self.build()
        for part, state in zip((self.model, self.optimizer, self.scaler), saved, strict=True):
            part.load_state_dict(state)


class Formulas:
    """``weights`` and ``centers`` have a row for each worker."""

    def __init__(self, size, given):
        self.weights, self.centers = torch.tensor([[1.0, -1.0]] * size), torch.zeros(size, 2)
        self.given, self.steps = given, 0
        self.begin(given[0])

    def begin(self, setting):
        self.setting, self.anchor, self.momentum = setting, self.weights[0].clone(), 0
        self.since = self.last_round = self.steps

    def step(self, overflowing):
        setting, ranks = self.setting, range(len(self.weights))
        samples = torch.stack([sample(rank, self.steps) for rank in ranks])
        self.centers.lerp_(samples, 0.5)
        gradients = self.weights - samples - self.centers
        if not setting:
            self.centers[:] = self.centers[0].clone()
            self.weights -= RATE * gradients.mean(0) * (not overflowing)
        for rank in set(ranks) - overflowing if setting else ():
            self.weights[rank] -= RATE * setting["lr_factor"] * gradients[rank]
        self.steps += 1
        if self.given.get(self.steps, setting) != setting:
            if not self.are_equal:
                self.flush()
            self.begin(self.given[self.steps])
        elif setting and (self.steps - self.since) % setting["period"] == 0:
            self.round()

    @property
    def are_equal(self):
        return bool((self.weights == self.weights[0]).all())

    def round(self):
        delta, share = self.anchor - self.weights.mean(0), self.setting["outer_momentum"]
        self.momentum = share * self.momentum + delta
        self.weights[:] = self.anchor = self.anchor - delta - share * self.momentum
        if self.steps // BUFFER_PERIOD > min(self.last_round, self.steps - 1) // BUFFER_PERIOD:
            self.centers[:] = self.centers[0].clone()
        self.last_round = self.steps

    def flush(self):
        self.weights[:], self.centers[:] = self.weights.mean(0), self.centers[0].clone()
        self.last_round = self.steps


class Sequences(RuleBasedStateMachine):
    job = None

    @initialize(
        hosts=st.sampled_from(["1+1", "3", "1+1+1"]),
        chosen=st.tuples(*[st.just({}) | LOCAL] * len(STARTS)),
    )
    def begin(self, hosts, chosen):
        given, self.size = dict(zip(STARTS, chosen, strict=True)), sum(map(int, hosts.split("+")))
        self.job = LiveJob(hosts, lambda comm: Worker(comm, given))
        self.formulas = Formulas(self.size, given)

    def teardown(self):
        if self.job is not None:
            self.job.close()

    def compare(self, call):
        def work(worker):
            call(worker)
            return worker.model.weight.detach().clone(), worker.model.center.clone()

        found = [*map(torch.stack, zip(*self.job.call(work), strict=True))]
        wanted = [self.formulas.weights, self.formulas.centers]
        torch.testing.assert_close(found, wanted, rtol=0, atol=1e-5)

    @rule(count=st.integers(1, 4), unscales=st.booleans())
    def steps(self, count, unscales):
        for _ in range(count):
            self.formulas.step(set())
            self.compare(lambda worker: worker.step((), unscales))

    @rule(rank=st.integers(0, 2), unscales=st.booleans())
    def overflow(self, rank, unscales):
        self.formulas.step({rank % self.size})
        self.compare(lambda worker: worker.step({rank % self.size}, unscales))

    @rule()
    def flush(self):
        self.formulas.flush()
        self.compare(lambda worker: worker.optimizer.flush())

    @rule()
    def resume(self):
        self.compare(Worker.resume)


@pytest.mark.long
def test_any_sequence_through_the_settings_is_as_the_formulas_say():
    how = settings(
        max_examples=int(os.environ.get("LOCALSGD_SEQUENCES", 25)),
        stateful_step_count=24,
        database=None,
        deadline=None,
        suppress_health_check=list(HealthCheck),
        phases=[Phase.generate],
        report_multiple_bugs=False,
    )
    machine = seed(int(os.environ.get("LOCALSGD_SEED", 0)))(lambda: Sequences())
    run_state_machine_as_test(machine, settings=how)
