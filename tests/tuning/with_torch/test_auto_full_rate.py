"""The switch to the program's own rate is repeatable, and messages say what else changes."""

import copy

import pytest
import torch
from torch import nn

from localsgd import run_threads
from localsgd.simulate import simulate
from localsgd.torch import AutoSGD
from localsgd.tuning.inner_optimizer import changes_in_words
from localsgd.tuning.setting import Setting


def train(comm, kind, settings=None, resumes_after=()):
    """Only the second worker writes. Its first write is large, and restarts the rounds."""
    model = nn.Linear(32, 1, bias=False)
    nn.init.ones_(model.weight)

    def new_optimizer():
        return AutoSGD(
            kind(model.parameters(), 0.01),
            model=model,
            comm=comm,
            settings=settings,
            synchronous=False,
        )

    optimizer = new_optimizer()
    generator = torch.Generator().manual_seed(comm.rank)
    for step, x in enumerate(torch.randn(36, 8, 32, generator=generator), 1):
        optimizer.zero_grad()
        model(x).square().mean().backward()
        optimizer.step()
        model.weight.data *= (0.1 if step == 1 else 0.999) ** comm.rank
        if step in resumes_after:
            weights, saved = copy.deepcopy([model.state_dict(), optimizer.state_dict()])
            optimizer = new_optimizer()
            model.load_state_dict(weights)
            optimizer.load_state_dict(saved)
    return model.weight.tolist(), optimizer.line


@pytest.mark.parametrize("kind", [torch.optim.SGD, torch.optim.AdamW])
def test_its_line_and_a_resumed_run_have_the_same_bits(kind, monkeypatch):
    monkeypatch.setenv("LOCALSGD_SLOW_LINK", "1")
    results = run_threads(2, train, kind, hosts="1+1")
    settings = eval(results[0][1].partition("settings=")[2].removesuffix(")"))
    assert {step: "lr_factor" in settings[step] for step in settings} == {0: True, 18: False}
    assert run_threads(2, train, kind, settings, hosts="1+1") == results
    assert run_threads(2, train, kind, None, (16, 18, 23), hosts="1+1") == results


def test_settings_that_are_chosen_by_measuring_get_it_too(caplog):
    def work(comm):
        model = nn.Linear(64, 64, bias=False)
        optimizer = AutoSGD(
            torch.optim.SGD(model.parameters(), 0.05), model=model, comm=comm, synchronous=False
        )
        for _ in range(150):
            optimizer.zero_grad()
            ((model.weight - 1 - 2 * comm.rank).square().sum() / 2).backward()
            optimizer.step()
            model.weight.data /= 1.05
        optimizer.flush()
        assert optimizer.setting.period
        return model.weight.mean().item()

    with caplog.at_level("INFO", "localsgd"):
        job = simulate(work, workers=2, step_time_s=1.0, network="wan=4kbit/s,1ms")
    # The minimum of (w - 2)² / 2 + w² / 2; rounds are compressed.
    assert job.results == pytest.approx([1, 1], abs=0.03)
    assert "lr_factor=0.505" in caplog.messages[0] and "stay as they are" in caplog.messages[-1]
    assert caplog.text.count("its own learning rate") == 1


@pytest.mark.parametrize(("shrinking", "factor"), [(1, 0.421), (0.999, 1)])
def test_adam_at_a_delay_of_1_has_a_lower_rate_unless_the_program_writes(shrinking, factor):
    def work(comm):
        model = nn.Linear(64, 64, bias=False)
        optimizer = AutoSGD(
            torch.optim.AdamW(model.parameters(), 0.01), model=model, comm=comm, synchronous=False
        )
        for _ in range(60):
            optimizer.zero_grad()
            (model.weight - 1 - comm.rank).square().sum().backward()
            optimizer.step()
            model.weight.data *= shrinking
        return optimizer.setting

    setting = simulate(work, workers=2, step_time_s=1.0, network="wan=13kbit/s,1ms").results[0]
    assert (setting.period, setting.delay, setting.lr_factor) == (8, 1, factor)


def test_a_given_setting_keeps_its_rate():
    settings = {0: {"period": 8, "lr_factor": 0.5}}
    (_, line), _ = run_threads(2, train, torch.optim.SGD, settings, hosts="1+1")
    assert line.endswith("{0: dict(period=8, lr_factor=0.5)})")


def test_the_message_names_each_change_of_the_optimizer():
    changes = {"lr_factor": 0.5, "beta1": 0.5, "beta_power": 2, "beta2_root": 2}
    assert changes_in_words(Setting(8, outer_momentum=0.6, decay_factor=0.7, **changes)) == (
        "Inside optimizer.step(), the learning rate is multiplied by 0.5; beta1 is lowered (0.9 "
        "would become 0.81); beta2 is raised (0.99 would become 0.995); "
        "decoupled weight decay is multiplied "
        "by 0.7. Rounds add an outer momentum of 0.6. "
    )
    assert "stay as they are" in changes_in_words(Setting(8))
    assert changes_in_words(Setting(bits=8)) == ""
