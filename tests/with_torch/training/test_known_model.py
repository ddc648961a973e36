"""``PostLocalSGDOptimizer`` knows its model: the buffers, and DDP's hook with its warm-up."""

import copy
from contextlib import nullcontext
from inspect import signature

import pytest
import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.algorithms.ddp_comm_hooks import post_localSGD_hook as of_torch
from torch.nn.parallel import DistributedDataParallel

import localsgd.torch as ours
from localsgd import run_threads
from support.torch_ranks import run_ranks

# torch 2.13 has renamed the option.
IS_RENAMED = "forward_sync_buffers" in signature(DistributedDataParallel).parameters
WITHOUT_BROADCAST = {"forward_sync_buffers" if IS_RENAMED else "broadcast_buffers": False}


def normalized(**options):
    """Its running mean is the last input."""
    return nn.Sequential(nn.BatchNorm1d(1, momentum=1.0, **options), nn.Linear(1, 1))


def wrapped(model, /, comm=None, *, warmup=0, period=4, params=None, **options):
    inner = torch.optim.SGD(params or model.parameters(), 0.05)
    averager = ours.PeriodicModelAverager(period, warmup, comm)
    return ours.PostLocalSGDOptimizer(inner, averager, **options)


def train(model, optimizer, steps, rank):
    for _ in range(steps):
        optimizer.zero_grad()
        model(torch.full((2, 1), float(rank))).square().sum().backward()
        optimizer.step()


@pytest.mark.parametrize("method", ["wrapper", "DiLoCo"])
def test_a_flush_finds_normalizations_by_their_parameters(method):
    def job(comm):
        model = normalized()
        if method == "wrapper":
            optimizer = wrapped(model, comm)
        else:
            optimizer = ours.DiLoCo(torch.optim.SGD(model.parameters(), 0.05), 4, comm=comm)
        train(model, optimizer, 5, comm.rank)
        optimizer.flush()
        return model[0].running_mean.item(), model.eval()(torch.ones(1, 1)).item()

    first, second = run_threads(2, job)
    assert first == second
    assert first[0] == 0.5


def test_a_flush_weights_the_statistics_by_samples():
    def job(comm):
        model = normalized()
        optimizer = wrapped(model, comm, period=8)
        train(model, optimizer, 2, comm.rank)
        optimizer.averager.record_samples(1 + 2 * comm.rank)
        optimizer.flush()
        return model[0].running_mean.item()

    assert run_threads(2, job) == [0.75, 0.75]


def test_with_the_model_each_round_averages_its_buffers():
    def job(comm):
        model = normalized(affine=False)
        train(model, wrapped(model, comm, model=model), 5, comm.rank)
        return model[0].running_mean.item()

    assert run_threads(2, job) == [0.5, 0.5]


def test_a_flush_averages_a_normalization_that_was_added_later():
    def job(comm):
        model = nn.Sequential(nn.Linear(1, 1))
        optimizer = ours.LocalSGD(torch.optim.SGD(model.parameters()), 4, model=model, comm=comm)
        train(model, optimizer, 2, comm.rank)
        model.insert(0, nn.BatchNorm1d(1, momentum=1.0, affine=False))
        train(model, optimizer, 2, comm.rank)
        optimizer.flush()
        return model[0].running_mean.item()

    assert run_threads(2, job) == [0.5, 0.5]


@pytest.mark.parametrize("way", ["rule", "own optimizer"])
def test_personal_statistics_stay(way):
    def job(comm):
        model = normalized()
        ours.adopt(model, comm, rules={"0.*": "keep"} if way == "rule" else None)
        optimizer = wrapped(model, comm, params=None if way == "rule" else [*model[1].parameters()])
        train(model, optimizer, 2, comm.rank)
        optimizer.flush()
        return model[0].running_mean.item()

    assert run_threads(2, job) == [0.0, 1.0]


def test_mean_changes_nothing():
    def job(comm):
        weight = nn.Parameter(torch.zeros(1))
        optimizer = wrapped(None, comm, params=[weight])
        optimizer.step()
        weight.data.fill_(comm.rank)
        return optimizer.mean()[weight].item(), weight.item()

    assert run_threads(2, job) == [(0.5, 0.0), (0.5, 1.0)]


def hooked(module, start, *, hooks=ours, within_host=False, **options):
    model = DistributedDataParallel(module, **options)
    state = hooks.PostLocalSGDState(None, dist.group.WORLD, start, within_host)
    model.register_comm_hook(state, hooks.post_localSGD_hook)
    return model


def test_a_flush_averages_the_buffers_of_a_model_in_ddp():
    def body(rank):
        module = normalized(affine=False)
        model = hooked(module, 2, **WITHOUT_BROADCAST)
        # Neither of these may make the flush fail.
        module.register_buffer("cache", torch.zeros(1 + rank))
        module.register_buffer("mask", torch.tensor([rank == 0]))
        optimizer = wrapped(model, warmup=2)
        train(model, optimizer, 5, rank)
        optimizer.flush()
        return module[0].running_mean.item()

    assert run_ranks(2, body) == [0.5, 0.5]


def steps_with_passes(model, optimizer, steps, rank, passes=1):
    """Returns the bias after each step."""
    biases = []
    for _ in range(steps):
        optimizer.zero_grad()
        for _ in range(passes):
            (model(torch.ones(1)) - rank).square().sum().backward()
        optimizer.step()
        biases.append(model.module.bias.item())
    return biases


@pytest.mark.parametrize(("start", "equal_steps"), [(2, 2), (6, 6), (12, 6), (24, 6), (32, 8)])
def test_accumulation_does_not_shorten_the_warm_up(start, equal_steps):
    def body(rank):
        module = nn.Linear(1, 1)
        optimizer = wrapped(module, warmup=6, period=100)
        return steps_with_passes(hooked(module, start), optimizer, 9, rank, passes=4)

    first, second = run_ranks(2, body)
    are_equal = [one == other for one, other in zip(first, second, strict=True)]
    # The first round follows step 7.
    assert are_equal == [step < equal_steps or step == 6 for step in range(9)]


@pytest.mark.parametrize(
    ("hooks", "passes", "order"),
    [
        ("ours", 1, "DDP first"),
        ("ours", 2, "DDP first"),
        ("ours", 2, "DDP last"),
        ("ours", 1, "only the step"),
        ("torch", 2, "DDP first"),
    ],
)
@pytest.mark.parametrize("stop", [2, 7])
def test_the_hook_resumes_with_the_optimizer(hooks, passes, order, stop):
    def job(rank, steps, saved=None):
        torch.manual_seed(0)
        module = nn.Linear(1, 1)
        optimizer = wrapped(module, warmup=4, period=16)
        if saved and order == "DDP last":
            optimizer.load_state_dict(saved[1])
        model = hooked(module, 4 * passes, hooks=ours if hooks == "ours" else of_torch)
        if saved:
            module.load_state_dict(saved[0])
            if order == "only the step":
                del saved[1]["averager"]
            if order != "DDP last":
                optimizer.load_state_dict(saved[1])
        biases = steps_with_passes(model, optimizer, steps, rank, passes)
        return biases, copy.deepcopy((module.state_dict(), optimizer.state_dict()))

    def body(rank):
        assert job(rank, 10 - stop, job(rank, stop)[1])[0] == job(rank, 10)[0][stop:]

    run_ranks(2, body)


@pytest.mark.parametrize(
    ("start", "within_host", "is_refused"), [(2, False, True), (0, True, True), (0, False, False)]
)
def test_uneven_refuses_a_hook_that_communicates(start, within_host, is_refused):
    def body(rank):
        model = hooked(nn.Linear(1, 1), start, within_host=within_host)
        optimizer = wrapped(model)
        refusal = pytest.raises(ValueError, match="GradientStage") if is_refused else nullcontext()
        with refusal, optimizer.uneven():
            steps_with_passes(model, optimizer, 5 + rank, rank)
        return optimizer.steps, model.module.bias.item()

    first, second = run_ranks(2, body)
    assert first == second
    assert (first[0] == 0) == is_refused
