"""Numbers of numpy and containers of configuration libraries, with PyTorch."""

from __future__ import annotations

import io

import pytest
import torch

import localsgd.torch as sgd
from localsgd import every, run_threads
from test_argument_types import calling, configured, of_numpy, plain


def adam(model, betas=(0.5, 0.75)):
    return torch.optim.Adam([{"params": model.parameters(), "betas": betas}], lr=0.1)


def wrapped(kind, *args, **options):
    return lambda c, model: c(kind, adam(model), *args, **options)


def averaged(kind, *args):
    return lambda c, model: sgd.PostLocalSGDOptimizer(adam(model), c(kind, *args))


TRAININGS = {
    "LocalSGD": wrapped(sgd.LocalSGD, 2, synchronous_steps=1),
    "DiLoCo": wrapped(sgd.DiLoCo, 2, outer_lr=0.5, outer_momentum=0.5),
    "StreamingDiLoCo": wrapped(sgd.StreamingDiLoCo, 4, 2, delay=1, mixing=0.5),
    "OverlappedSGD": wrapped(sgd.OverlappedSGD, 3, 1),
    "SlowMo": wrapped(sgd.SlowMo, 2, alpha=0.5, beta=0.5),
    "EASGD": wrapped(sgd.EASGD, 2, beta=0.5, look_ahead=False),
    "Periodic": averaged(sgd.PeriodicModelAverager, 2, 1),
    "Hierarchical": averaged(sgd.HierarchicalModelAverager, {2: 1, 4: 2}, 1),
}


def trained(comm, make, converts):
    call = calling(converts[comm.rank])
    model = torch.nn.Sequential(torch.nn.Linear(2, 2), torch.nn.BatchNorm1d(2))
    for parameter in model.parameters():
        torch.nn.init.ones_(parameter)
    call(sgd.adopt, model, rules={"1.running_var": "max"})
    optimizer = make(call, model)
    for step in range(5):
        for parameter in model.parameters():
            parameter.grad = torch.full_like(parameter, 1.0 + step * comm.rank)
        call(optimizer.step, micro_batches=2)
    optimizer.flush()
    # torch.load refuses numbers of numpy and unknown classes.
    file = io.BytesIO()
    torch.save(optimizer.state_dict(), file)
    optimizer.load_state_dict(torch.load(io.BytesIO(file.getvalue())))
    return [parameter.tolist() for parameter in model.parameters()]


@pytest.mark.parametrize("name", TRAININGS)
def test_a_training_is_the_same_and_its_state_loads(name):
    expected = run_threads(2, trained, TRAININGS[name], [plain, plain])
    assert run_threads(2, trained, TRAININGS[name], [of_numpy, configured]) == expected


@pytest.mark.parametrize("convert", [of_numpy, configured])
def test_an_optimizer_with_such_hyperparameters_is_saved_and_loaded(convert, tmp_path):
    """torch.optim keeps them as they are given."""

    def resumed(betas):
        optimizer = sgd.LocalSGD(adam(torch.nn.Linear(2, 2), convert(betas)), 2)
        saves = sgd.Checkpoints(tmp_path, {"optimizer": optimizer}, when=every(1))
        step = saves.load()
        saves.after(convert(7))
        saves.close()
        return step, list(optimizer.param_groups[0]["betas"])

    assert resumed([0.5, 0.75]) == (None, [0.5, 0.75])
    assert resumed([0.1, 0.2]) == (7, [0.5, 0.75])
