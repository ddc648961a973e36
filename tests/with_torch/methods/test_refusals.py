"""Trainings in which workers would not learn one model are refused, and similar ones are not."""

import warnings

import pytest
import torch
from torch import nn

from localsgd import MismatchError, run_threads
from localsgd.torch import AutoSGD, DiLoCo, LocalSGD


def zero_model():
    model = nn.Linear(1, 1, bias=False)
    nn.init.zeros_(model.weight)
    return model


def first_step(comm, gradients, *, has_model=False, **options):
    model = zero_model()
    inner = torch.optim.SGD(model.parameters(), 1.0)
    optimizer = LocalSGD(inner, 4, model=model if has_model else None, comm=comm, **options)
    if gradients[comm.rank] is None:
        optimizer.skip_step()
    else:
        model(torch.tensor([gradients[comm.rank]])).backward()
        optimizer.step()
    return model.weight.item()


def test_a_warm_up_in_which_workers_keep_their_own_gradients_is_refused():
    def work(comm):
        with pytest.raises(ValueError, match="must average their gradients in warmup_steps"):
            first_step(comm, (1.0, 3.0), warmup_steps=2)

    run_threads(2, work)


@pytest.mark.parametrize(
    ("gradients", "options", "weights"),
    [
        ((2.0, 2.0), {"warmup_steps": 2}, [-2, -2]),
        ((2.0, None), {"warmup_steps": 2}, [-2, 0]),
        ((2.0,), {"warmup_steps": 2}, [-2]),
        ((1.0, 3.0), {"warmup_steps": 2, "has_model": True}, [-2, -2]),
        ((1.0, 3.0), {"synchronous_steps": 2}, [-2, -2]),
    ],
)
def test_a_warm_up_with_equal_or_averaged_gradients_is_accepted(gradients, options, weights):
    with warnings.catch_warnings():
        warnings.filterwarnings("ignore", "gradients are not averaged in the warm-up")
        found = run_threads(len(gradients), lambda comm: first_step(comm, gradients, **options))
    assert found == weights


class MADGRAD(torch.optim.SGD):
    pass


def test_an_optimizer_that_is_known_to_undo_rounds_is_refused():
    def work(comm):
        inner = MADGRAD(zero_model().parameters(), momentum=0.9)
        with pytest.raises(TypeError, match="MADGRAD with momentum"):
            DiLoCo(inner, 4, comm=comm)

    run_threads(2, work)


@pytest.mark.parametrize(
    ("size", "method", "momentum", "options"),
    [
        (1, LocalSGD, 0.9, {"period": 4}),
        (2, LocalSGD, 0.0, {"period": 4}),
        (2, LocalSGD, 0.9, {"period": 1}),
        (2, LocalSGD, 0.9, {"period": 4, "state": "reset"}),
        (2, AutoSGD, 0.9, {"settings": {}}),
    ],
)
def test_it_is_accepted_where_it_cannot_undo_any(size, method, momentum, options):
    def work(comm):
        model = zero_model()
        method(MADGRAD(model.parameters(), momentum=momentum), model=model, comm=comm, **options)

    run_threads(size, work)


class Params4bit(nn.Parameter):
    """Stands in for the frozen codes of bitsandbytes."""

    __module__ = "bitsandbytes.nn"


def adapters_for(comm, codes):
    model = zero_model()
    model.base = Params4bit(torch.full((4,), codes[comm.rank], dtype=torch.uint8), False)
    AutoSGD(torch.optim.SGD([model.weight]), model=model, comm=comm, settings={})


def test_adapters_for_different_quantized_models_are_refused():
    def work(comm):
        adapters_for(comm, (5, 5))
        with pytest.raises(MismatchError, match=r"quantized weights must be equal.*'base'"):
            adapters_for(comm, (5, 6))

    run_threads(2, work)
