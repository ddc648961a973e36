"""Trainings in which workers would not learn one model are refused, and similar ones are not."""

import warnings

import pytest
import torch
from torch import nn

from localsgd import MismatchError, lr, run_threads
from localsgd.torch import AutoSGD, DiLoCo, LocalSGD, OverlappedSGD, StreamingDiLoCo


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


class WithCopy(torch.optim.Optimizer):
    """SGD that keeps its first weights, and may compute the later ones from them."""

    def __init__(self, params, rate, *, uses_copy):
        super().__init__(params, {"lr": rate})
        self.uses_copy = uses_copy

    @torch.no_grad()
    def step(self, closure=None):
        (group,) = self.param_groups
        for param in group["params"]:
            state = self.state[param]
            if not state:
                state.update(first=param.clone(), total=torch.zeros_like(param))
            state["total"] += param.grad
            if self.uses_copy:
                param.copy_(state["first"] - group["lr"] * state["total"])
            else:
                param -= group["lr"] * param.grad


def train_with_copy(comm, method, rate, steps, *, uses_copy, **options):
    """Each worker approaches its own noisy target."""
    start = torch.randn(2, 100, generator=torch.Generator().manual_seed(0))
    generator = torch.Generator().manual_seed(1 + comm.rank)
    params = [nn.Parameter(row.clone()) for row in start]
    targets = start + 0.2 * torch.randn(2, 100, generator=generator)
    optimizer = method(WithCopy(params, rate, uses_copy=uses_copy), 4, comm=comm, **options)
    for _ in range(steps):
        for param, target in zip(params, targets, strict=True):
            param.grad = param.detach() - target + 0.02 * torch.randn(100, generator=generator)
        optimizer.step()
    optimizer.flush()
    return torch.stack(params)


@pytest.mark.parametrize(
    ("method", "options"),
    [(LocalSGD, {}), (DiLoCo, {}), (OverlappedSGD, {}), (StreamingDiLoCo, {"fragments": 2})],
)
def test_an_unknown_optimizer_that_undoes_rounds_is_refused(method, options):
    def work(comm):
        with pytest.raises(TypeError, match="got WithCopy, which pulls the weights back"):
            train_with_copy(comm, method, 0.05, 30, uses_copy=True, **options)

    run_threads(2, work)


@pytest.mark.parametrize(
    ("rate", "options"),
    [
        (0.05, {"uses_copy": False}),
        # Each step returns to the worker's own target, but by its gradient.
        (1.0, {"uses_copy": False}),
        (0.05, {"uses_copy": True, "state": "reset"}),
    ],
)
def test_a_copy_of_the_weights_is_accepted_if_rounds_hold(rate, options):
    first, second = run_threads(
        2, lambda comm: train_with_copy(comm, LocalSGD, rate, 60, **options)
    )
    assert torch.equal(first, second)


def test_a_rate_is_not_begun_again_by_the_state_of_a_plain_optimizer():
    def work(comm):
        inner = torch.optim.SGD(zero_model().parameters(), 1.0)
        optimizer = LocalSGD(inner, 4, rate=lr.cosine(40), comm=comm)
        with pytest.raises(ValueError, match="rate= needs the step"):
            optimizer.load_state_dict(inner.state_dict())
        optimizer.load_state_dict({**inner.state_dict(), "step": 20})
        optimizer.step()
        return inner.param_groups[0]["lr"]

    assert run_threads(1, work) == [pytest.approx(0.5)]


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
