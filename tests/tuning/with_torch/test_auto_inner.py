"""What ``AutoSGD`` does to the optimizers of torch."""

from __future__ import annotations

from copy import deepcopy

import pytest
import torch
from torch import nn, optim

from localsgd import run_threads, solo
from localsgd.simulate import simulate
from localsgd.torch import AutoSGD
from localsgd.tuning import Setting
from localsgd.tuning.inner_optimizer import BiasCorrection, kind_of
from support.chosen import chosen
from with_torch.schedule_free import ScheduleFreeSGD

pytestmark = [pytest.mark.main, pytest.mark.ci]


def test_it_knows_the_kinds():
    def kind(name, **options):
        return kind_of([getattr(optim, name)([nn.Parameter(torch.zeros(2, 2))], **options)])

    assert {kind(it) for it in ("Adam", "AdamW", "NAdam", "RMSprop")} == {"adam"}
    assert kind("SGD") == "sgd"
    assert kind("Muon") == "muon"
    assert kind("ASGD") == kind("Rprop") == kind("Adam", betas=(0.5, 0.999)) == "other"
    assert kind("RMSprop", momentum=0.9) == kind("Adafactor") == "other"


def test_a_rate_that_an_optimizer_writes_itself_stays():
    class WithWarmup(optim.SGD):
        def step(self):
            self.param_groups[0]["lr"] = rates.pop(0)

    model, rates = nn.Linear(1, 1), [0.25, 0.5]
    inner, settings = WithWarmup(model.parameters()), {0: {"period": 4, "lr_factor": 0.5}}
    optimizer = AutoSGD(inner, model=model, comm=solo(), settings=settings)
    for rate in [*rates]:
        optimizer.step()
        assert inner.param_groups[0]["lr"] == rate


def test_a_factor_for_an_optimizer_without_a_rate_is_refused():
    class WithoutRate(optim.Optimizer):
        def step(self):
            pass

    model, settings = nn.Linear(1, 1), {0: {"period": 4, "lr_factor": 0.5}}
    inner = WithoutRate(model.parameters(), {})
    with pytest.raises(ValueError, match="got WithoutRate: leave lr_factor out"):
        AutoSGD(inner, model=model, comm=solo(), settings=settings).step()


def test_direct_rounds_take_a_schedule_free_optimizer():
    def body(comm):
        model = nn.Linear(1, 1, bias=False)
        inner = ScheduleFreeSGD(model.parameters(), lr=0.5)
        settings = {0: {"period": 2, "bits": 2, "direct": True, "buffer_period": 2}}
        optimizer = AutoSGD(inner, model=model, comm=comm, settings=settings)
        optimizer.train()
        for _ in range(2):
            model.weight.grad = torch.full((1, 1), float(comm.rank))
            optimizer.step()
        return inner.state[model.weight]["z"].item()

    first, second = run_threads(2, body, hosts="1+1")
    assert first == second


@pytest.mark.parametrize(
    ("inner", "given", "wanted"),
    [
        (optim.AdamW, {"betas": (0.9, 0.25)}, {"betas": (0.9, 0.5), "weight_decay": 0.25}),
        (optim.Adam, {"betas": (0.9, 0.9995)}, {}),
        (optim.RMSprop, {"alpha": 0.25}, {"alpha": 0.5}),
        (optim.Adafactor, {}, {"weight_decay": 0.25}),
    ],
)
def test_steps_have_the_changed_numbers_and_the_program_its_own(inner, given, wanted):
    """Both groups share one tensor as their rate."""
    setting = {"period": 9, "lr_factor": 0.5, "beta2_root": 2, "decay_factor": 0.5}

    def trained(settings, rate, options):
        model = nn.ParameterList([torch.ones(3), torch.ones(3)])
        groups, rate = [{"params": [it]} for it in model], torch.tensor(rate)
        made = inner(groups, rate, **{"weight_decay": 0.5, **options})
        optimizer = AutoSGD(made, model=model, comm=solo(), settings=settings)
        for step in range(3):
            for param in model:
                param.grad = torch.tensor([1.0, -2.0, 3.0]) ** step
            optimizer.step()
        assert all(group["lr"] is rate for group in made.param_groups)
        return torch.cat([*model]), rate.item()

    found, rate = trained({0: setting}, 0.25, given)
    assert rate == 0.25 and torch.equal(found, trained({}, 0.125, given | wanted)[0])


@pytest.mark.parametrize(
    ("inner", "options"),
    [(optim.Adam, {}), (optim.Adam, {"amsgrad": True}), (optim.Adamax, {})],
    ids=["Adam", "AMSGrad", "Adamax"],
)
def test_steps_keep_their_length_when_the_betas_change_also_after_resuming(inner, options):
    """With a constant gradient, every step is as long as the learning rate."""
    few, many = ({**chosen(hosts), "outer_momentum": 0, "lr_factor": 1} for hosts in (4, 16))
    model, comm, saved, lengths = nn.ParameterList([torch.zeros(3)]), solo(), None, []
    for _ in range(12):
        made = inner(model.parameters(), 0.01, (0.9, 0.95), **options)
        optimizer = AutoSGD(made, model=model, comm=comm, settings={3: many, 6: few, 9: {}})
        if saved is not None:
            optimizer.load_state_dict(saved)
        before, model[0].grad = model[0].mean().item(), torch.ones(3)
        optimizer.step()
        lengths.append(before - model[0].mean().item())
        saved = deepcopy(optimizer.state_dict())
    assert lengths == pytest.approx([0.01] * 12, rel=1e-4)


def test_a_switch_in_the_second_step_allows_workers_that_round_differently():
    """The first step is slow, as on a GPU, so only the second shows that the link is too slow."""

    def work(comm):
        model = nn.ParameterList([torch.ones(64, 64)])
        optimizer = AutoSGD(
            optim.AdamW(model.parameters()), model=model, comm=comm, synchronous=False
        )
        for step in range(4):
            optimizer.zero_grad()
            model[0].square().sum().backward()
            optimizer.step()
            if step == 0:
                model[0].data[0, 0] += 1e-7 * comm.rank
        return optimizer.line

    slow = {(rank, 1): 5.0 for rank in (0, 1)}
    job = {"workers": 2, "step_time_s": 0.05, "network": "wan=100kbit/s,10ms", "stragglers": slow}
    assert all("settings={1: dict(period=" in line for line in simulate(work, **job).results)


def schedule_free(comm, settings, steps):
    """The setting, the bytes of each step, and the parameters to evaluate after a flush."""
    model, sent = nn.ParameterList([torch.zeros(64, 64)]), []
    inner = ScheduleFreeSGD(model.parameters(), lr=0.1)
    optimizer = AutoSGD(inner, model=model, comm=comm, settings=settings, synchronous=False)
    optimizer.train()
    for _ in range(steps):
        before = comm.traffic.sent
        optimizer.zero_grad()
        (model[0] - 2 * comm.rank).square().sum().backward()
        optimizer.step()
        sent.append(comm.traffic.sent - before)
    optimizer.flush()
    optimizer.eval()
    return optimizer.setting, sent, model[0].detach().clone()


def test_compressed_rounds_carry_schedule_free_state_only_as_often_as_buffers():
    settings = {0: {"period": 4, "bits": 2, "buffer_period": 18}}
    (_, sent, first), (*_, second) = run_threads(2, schedule_free, settings, 42, hosts="1+1")
    assert [step for step, count in enumerate(sent, 1) if count >= 4 * 64 * 64] == [20, 36]
    assert torch.equal(first, second)


def test_the_rule_gives_schedule_free_state_half_of_the_waiting_and_keeps_rounds_frequent():
    """An exact average takes 20 steps, and workers may wait for a ninth of a step."""
    network = f"wan={32 * 64 * 64 // 20}bit/s,1ms"
    job = simulate(lambda it: schedule_free(it, None, 6), workers=2, step_time_s=1, network=network)
    setting = job.results[0][0]
    assert setting.period == 8 and setting.buffer_period == pytest.approx(2 * 20 * 9, rel=0.1)


def test_workers_share_second_moments_also_if_one_has_none():
    def work(comm):
        model = nn.ParameterList([torch.zeros(32, 8, 2, 2) for _ in range(2)])
        inner = optim.Adam(model.parameters(), betas=(0.9, 0.5))
        settings = {0: {"period": 1, "moment_period": 1}}
        optimizer = AutoSGD(inner, model=model, comm=comm, settings=settings)
        for param in model[: 1 + comm.rank]:
            param.grad = torch.zeros_like(param)
            param.grad[comm.rank] = 4
        optimizer.step()
        return inner.state[model[0]]["exp_avg_sq"][:3, -1, -1, -1].tolist()

    first, second = run_threads(2, work, hosts="1+1")
    assert first == pytest.approx([8, 4, 0], rel=0.12)
    assert second == pytest.approx([4, 8, 0], rel=0.12)


def test_a_group_that_rounds_do_not_share_keeps_its_moments_when_betas_change():
    """After one step, a moment is 1 - beta2 times the squared gradient."""
    shared, private = (nn.Parameter(torch.zeros(())) for _ in range(2))
    inner = optim.Adam([{"params": [shared]}, {"params": [private]}], betas=(0.9, 0.81))
    (shared + private).backward()
    inner.step()
    inner.shares = lambda param: param is shared
    BiasCorrection().follow(inner, Setting(4, beta2_root=2, compensated=True))
    moments = [inner.state[param]["exp_avg_sq"].item() for param in (shared, private)]
    assert moments == pytest.approx([1 - 0.9, 1 - 0.81])
