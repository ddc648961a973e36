"""The safeguards of ``AutoSGD``; ``wrap/test_interventions.py`` has whole programs."""

import copy

import pytest
import torch
from torch import nn

from localsgd import Guard, MismatchError, NotFiniteError, run_threads
from localsgd.simulate import simulate
from localsgd.torch import AutoSGD

pytestmark = pytest.mark.main

BLOCKING = {"period": 4, "bits": 8, "outer_momentum": 0.5}
BACKGROUND = {**BLOCKING, "delay": 2}
BACK = "workers average their gradients in every step"


class WithCopy(torch.optim.Optimizer):
    """Trains a copy of the weights, and moves them by a share of the way to it."""

    def __init__(self, params, pull=1.0):
        super().__init__(params, {"lr": 1.0, "pull": pull})

    def step(self):
        group = self.param_groups[0]
        for param in group["params"]:
            own = self.state[param].setdefault("copy", param.detach().clone())
            param.data.lerp_(own.sub_(param.grad), group["pull"])


def sgd(params):
    return torch.optim.SGD(params, 1.0)


def start(comm, inner, setting, **options):
    model = nn.Linear(16, 16, bias=False)
    model.weight.data = torch.randn(16, 16, generator=torch.Generator().manual_seed(0)) / 4
    settings = {0: setting}
    return model, AutoSGD(
        inner(model.parameters()), model=model, comm=comm, settings=settings, **options
    )


def train(model, optimizer, rank, steps):
    """Each worker sees half of the inputs."""
    for _ in range(steps):
        generator = torch.Generator().manual_seed(2 * optimizer.steps + rank)
        x = torch.randn(32, 16, generator=generator) * (torch.arange(16) // 8 == rank)
        optimizer.zero_grad()
        (model(x) - x).square().mean().backward()
        optimizer.step()


@pytest.mark.parametrize(
    ("pull", "setting", "step", "seen"),
    [
        (1.0, BLOCKING, 16, "has undone the last rounds in parameter 'weight'"),
        (0.1, BACKGROUND, 18, "WithCopy pulls parameter 'weight' back"),
    ],
)
def test_the_fourth_lost_round_ends_local_steps_for_good(pull, setting, step, seen, caplog):
    def work(comm):
        model, optimizer = start(comm, lambda params: WithCopy(params, pull), setting)
        train(model, optimizer, comm.rank, 20)
        saved = copy.deepcopy([model.state_dict(), optimizer.state_dict()])
        model, optimizer = start(comm, lambda params: WithCopy(params, pull), setting)
        model.load_state_dict(saved[0]), optimizer.load_state_dict(saved[1])
        train(model, optimizer, comm.rank, 10)
        assert optimizer.line.endswith(f", {step}: dict(equalizes=True)}})")
        return model.weight.tolist(), optimizer.state[model.weight]["copy"].tolist()

    first, second = run_threads(2, work, hosts="1+1")
    assert first == second
    assert seen in caplog.text and caplog.text.count(BACK) == 1


def test_a_step_that_takes_a_round_back_by_its_gradient_is_no_alarm(caplog):
    """With this rate, one step reaches each worker's own optimum from anywhere."""

    def work(comm):
        model, optimizer = start(comm, sgd, {"period": 4})
        for step in range(40):
            optimizer.zero_grad()
            target = torch.randn(16, 16, generator=torch.Generator().manual_seed(comm.rank))
            ((model.weight - target * (1 + step / 1000)).square().sum() / 2).backward()
            optimizer.step()

    run_threads(2, work, hosts="1+1")
    assert BACK not in caplog.text


def test_equal_workers_are_no_alarm_although_rounds_change_nothing(caplog):
    def work(comm):
        model, optimizer = start(comm, sgd, {"period": 2})
        train(model, optimizer, 0, 40)
        return optimizer.setting.period

    with caplog.at_level("INFO", "localsgd"):
        assert run_threads(2, work, hosts="1+1") == [2, 2]
    assert not caplog.text


@pytest.mark.parametrize(
    ("setting", "guard"),
    [
        (BLOCKING, Guard()),
        (BACKGROUND, Guard()),
        (BACKGROUND, None),
        (BACKGROUND, Guard("leave out")),
    ],
)
def test_outer_momentum_does_not_repeat_a_write(setting, guard):
    def work(comm):
        model, optimizer = start(comm, sgd, setting, guard=guard)
        train(model, optimizer, comm.rank, 5)
        model.weight.data.fill_(100)
        optimizer.param_groups[0]["lr"] = 1e-6
        train(model, optimizer, comm.rank, 15)
        return (model.weight - 100).abs().max().item(), optimizer.steps

    assert all(off < 0.1 and steps == 20 for off, steps in run_threads(2, work, hosts="1+1"))


def test_a_checkpoint_between_a_write_and_its_restart_resumes_to_the_bit():
    def work(comm, resumes):
        model, optimizer = start(comm, sgd, BLOCKING)
        train(model, optimizer, comm.rank, 5)
        model.weight.data.mul_(-3)
        train(model, optimizer, comm.rank, 1)
        if resumes:
            saved = copy.deepcopy([model.state_dict(), optimizer.state_dict()])
            model, optimizer = start(comm, sgd, BLOCKING)
            model.load_state_dict(saved[0]), optimizer.load_state_dict(saved[1])
        train(model, optimizer, comm.rank, 10)
        return model.weight.tolist()

    assert run_threads(2, work, True, hosts="1+1") == run_threads(2, work, False, hosts="1+1")


@pytest.mark.parametrize("setting", [BLOCKING, BACKGROUND])
def test_nan_is_still_an_error_also_after_a_write(setting):
    def work(comm):
        model, optimizer = start(comm, sgd, setting)
        train(model, optimizer, comm.rank, 5)
        model.weight.data.fill_(torch.nan if comm.rank else 100)
        with pytest.raises(NotFiniteError):
            train(model, optimizer, comm.rank, 8)

    run_threads(2, work, hosts="1+1")


def test_a_job_that_chooses_falls_back_to_compressed_gradients_and_its_line_repeats_that(caplog):
    """The program itself keeps the master weights, so only the check of rounds can notice them."""

    def work(comm, settings=None):
        model = nn.Linear(64, 64, bias=False)
        model.weight.data = torch.randn(64, 64, generator=torch.Generator().manual_seed(0)) / 8
        optimizer = AutoSGD(
            sgd(model.parameters()), model=model, comm=comm, settings=settings, synchronous=False
        )
        for x in torch.randn(72, 32, 64, generator=torch.Generator().manual_seed(comm.rank)):
            optimizer.zero_grad()
            (model(x) - x).square().mean().backward()
            master = model.weight.data - model.weight.grad
            optimizer.step()
            model.weight.data.copy_(master if optimizer.setting.period else model.weight.data)
        return model.weight.tolist(), optimizer.line

    first, second = simulate(work, workers=2, step_time_s=1.0, network="wan=5kbit/s,1ms").results
    assert first == second and first[1].endswith("dict(bits=2, equalizes=True)})")
    assert "has undone the last rounds" in caplog.text
    settings = eval(first[1].partition("settings=")[2][:-1])
    assert run_threads(2, work, settings, hosts="1+1") == [first, first]


def test_a_program_that_keeps_workers_apart_after_a_fall_back_is_refused(caplog):
    def work(comm):
        model, optimizer = start(comm, sgd, {"period": 2})
        for _ in range(80):
            before = model.weight.data.clone()
            train(model, optimizer, comm.rank, 1)
            model.weight.data.copy_(before - model.weight.grad)

    with pytest.raises(MismatchError, match=r"'weight' still differs .* cannot take local steps"):
        run_threads(2, work, hosts="1+1")
    assert BACK in caplog.text


@pytest.mark.parametrize("call", ["flush", "restart"])
def test_a_call_right_after_a_write_starts_the_outer_momentum_again(call):
    def work(comm):
        model, optimizer = start(comm, sgd, {"period": 4, "outer_momentum": 0.5})
        train(model, optimizer, comm.rank, 4)
        model.weight.data.fill_(100)
        getattr(optimizer, call)()
        for _ in range(4):
            model.weight.grad.fill_(-1 - comm.rank)
            optimizer.step()
        return model.weight.unique().tolist()

    # The mean moves by 6, and the momentum adds half of that.
    assert run_threads(2, work, hosts="1+1") == [[109]] * 2
