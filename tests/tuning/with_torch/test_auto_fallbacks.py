"""Rare ways in which ``AutoSGD`` returns to averaging gradients."""

import pytest
import torch
from torch import nn, optim

from localsgd import run_threads
from localsgd.torch import AutoSGD


@pytest.mark.parametrize(
    ("kind", "hosts", "bits"),
    [(optim.SGD, "1+1", 2), (optim.SGD, "2", None), (optim.LBFGS, "1+1", None)],
)
def test_before_any_measurement_they_have_2_bits_unless_that_is_useless_or_harmful(
    kind, hosts, bits
):
    def work(comm):
        model = nn.Linear(1, 1)
        optimizer = AutoSGD(kind(model.parameters()), model=model, comm=comm, synchronous=False)
        optimizer._auto.rule.fall_back()
        return optimizer.setting.bits

    assert run_threads(2, work, hosts=hosts) == [bits] * 2


@pytest.mark.parametrize(("has_fallen_back", "period"), [(False, 4), (True, None)])
def test_a_fall_back_in_a_state_of_0_5_0_prevents_later_local_steps(has_fallen_back, period):
    def work(comm):
        model = nn.Linear(1, 1)
        inner = optim.SGD(model.parameters())
        optimizer = AutoSGD(inner, model=model, comm=comm, settings={2: {"period": 4}})
        saved = optimizer.state_dict()
        saved["averager"]["safeguards"] = {"has fallen back": has_fallen_back}
        optimizer.load_state_dict(saved)
        for _ in range(3):
            model.weight.sum().backward()
            optimizer.step()
        return optimizer.setting.period

    assert run_threads(2, work, hosts="1+1") == [period] * 2


def test_scalers_get_the_least_scale_even_if_the_last_local_step_is_skipped():
    def work(comm):
        model = nn.Linear(1, 1)
        inner = optim.SGD(model.parameters())
        optimizer = AutoSGD(inner, model=model, comm=comm, settings={0: {"period": 2}, 2: {}})
        scaler = torch.amp.GradScaler("cpu", 8.0)
        scaler.scale(model.weight.sum()).backward()
        scaler.step(optimizer)
        scaler.update(2.0 + 2 * comm.rank)
        optimizer.skip_step()
        return scaler.get_scale()

    assert run_threads(2, work, hosts="1+1") == [2, 2]
