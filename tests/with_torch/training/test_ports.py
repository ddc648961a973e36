"""Ported loops that would not train as their authors think are refused."""

import pickle
import warnings

import pytest
import torch
from torch import nn
from torch.distributed.checkpoint.state_dict import get_optimizer_state_dict

import localsgd.torch as ours
from localsgd import run_threads, solo


def sgd(model):
    return torch.optim.SGD(model.parameters(), 0.5)


def step(model, optimizer):
    for param in model.parameters():
        param.grad = torch.ones_like(param)
    optimizer.step()


@pytest.mark.parametrize("method", [ours.DiLoCo, ours.SCAFFOLD, ours.AutoSGD])
def test_stepping_the_inner_optimizer_as_in_torchft_is_refused_early(method):
    def work(comm):
        model = nn.Linear(1, 1)
        inner = sgd(model)
        scheduler = torch.optim.lr_scheduler.StepLR(inner, 2)
        options = {"settings": {}} if method is ours.AutoSGD else {"period": 100}
        with method(inner, model=model, comm=comm, **options):
            for _ in range(2):
                step(model, inner)
                scheduler.step()
            with pytest.raises(RuntimeError, match=r"call step\(\) of the wrapper"):
                step(model, inner)
        assert not inner._optimizer_step_pre_hooks

    run_threads(2, work)


def test_a_warm_up_and_steps_that_create_state_are_accepted_and_leave_no_hook():
    model = nn.Linear(1, 1)
    inner = sgd(model)
    for _ in range(5):
        step(model, inner)
    optimizer = ours.LocalSGD(inner, 4, model=model, comm=solo())
    inner.zero_grad()
    for _ in range(5):
        get_optimizer_state_dict(model, inner)
    step(model, optimizer)
    assert not inner._optimizer_step_pre_hooks
    for _ in range(5):
        step(model, inner)


@pytest.mark.parametrize("wraps", [False, True])
def test_one_averager_for_an_actor_and_a_critic_is_refused(wraps):
    def work(comm):
        averager = ours.PeriodicModelAverager(8, comm=comm)
        nets = [nn.Linear(1, 1, bias=False) for _ in range(2)]
        optimizers = [sgd(net) for net in nets]
        for net in nets:
            nn.init.zeros_(net.weight)
        if wraps:
            optimizers = [ours.PostLocalSGDOptimizer(inner, averager) for inner in optimizers]
        for _ in range(6):
            for net, optimizer in zip(nets, optimizers, strict=True):
                step(net, optimizer)
                if not wraps:
                    averager.average_parameters(net.parameters())

    with pytest.raises(ValueError, match="an averager for each model"):
        run_threads(2, work)


@pytest.mark.parametrize("passes_frozen", [True, False])
def test_layers_that_are_frozen_in_turn_or_added_are_one_model(passes_frozen):
    def work(comm):
        model = nn.Sequential(nn.Linear(1, 1), nn.Linear(1, 1))
        averager = ours.PeriodicModelAverager(4, comm=comm)
        for index in range(12):
            model[1].requires_grad_(index % 2 == 0)
            if index == 6:
                model.append(nn.Linear(1, 1))
            params = [param for param in model.parameters() if param.requires_grad or passes_frozen]
            averager.average_parameters(params)
        return averager.step

    assert run_threads(2, work) == [12, 12]


class PicklesItsHooks(torch.optim.SGD):
    def __getstate__(self):
        return self.__dict__


def test_an_inner_optimizer_that_pickles_its_hooks_can_be_saved_before_a_step():
    model = nn.Linear(1, 1, bias=False)
    inner = PicklesItsHooks(model.parameters(), 0.5)
    with ours.LocalSGD(inner, 4, model=model, comm=solo()):
        loaded = pickle.loads(pickle.dumps(inner))
    (weight,) = loaded.param_groups[0]["params"]
    weight.data.zero_()
    for _ in range(4):
        weight.grad = torch.ones(1, 1)
        loaded.step()
    assert weight.item() == -2


def test_groups_with_a_single_tensor_are_averaged():
    def work(comm):
        weight = nn.Parameter(torch.zeros(2, 1))
        averager = ours.PeriodicModelAverager(2, process_group=comm)
        for _ in range(3):
            weight.data += comm.rank
            weight.grad = torch.ones(2, 1)
            averager.average_parameters([{"params": weight}])
        return weight.tolist()

    assert run_threads(2, work) == [[[1.5], [1.5]]] * 2


def test_a_layer_that_is_frozen_in_some_steps_is_no_second_model():
    def work(comm):
        model = nn.Linear(1, 1)
        averager = ours.PeriodicModelAverager(4, process_group=comm)
        for number in range(9):
            model.bias.requires_grad_(number % 4 != 2)
            model(torch.ones(1)).sum().backward()
            averager.average_parameters(p for p in model.parameters() if p.requires_grad)

    with warnings.catch_warnings():
        warnings.simplefilter("error")
        run_threads(2, work)
