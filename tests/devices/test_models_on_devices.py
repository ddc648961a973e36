"""Whatever a model on a device is like, and whatever uses its arenas, it trains as on the CPU."""

from __future__ import annotations

import gc
from contextlib import nullcontext
from copy import deepcopy
from functools import partial

import numpy as np
import pytest
import torch
from torch import nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.nn import Parameter
from torch.nn.utils.parametrizations import spectral_norm
from torch.optim import SGD, AdamW

import localsgd
import localsgd.torch as ours
from localsgd import NotFiniteError, Quorum, every
from localsgd.arrays import FlatArrays
from localsgd.core.rule import Rule
from localsgd.torch.device import host_access, transfers
from localsgd.torch.model import arranged
from support.accelerator import (
    SIM,
    assert_as_on_cpu,
    assert_same,
    device_of,
    on_connected_devices,
    on_cpu,
    on_devices,
    simulated,
)
from with_torch.schedule_free import ScheduleFreeSGD

ON_TIME = {"on_time": True, "quorum": Quorum(2)}
METHODS = {
    "DiLoCo": partial(ours.DiLoCo, period=3),
    "replacing": partial(ours.StreamingDiLoCo, period=4, fragments=2, mixing=0.0),
    "mixing": partial(ours.StreamingDiLoCo, period=4, fragments=2, delay=3, mixing=0.3),
    "without delay": partial(ours.StreamingDiLoCo, period=4, fragments=2, delay=0),
    "synchronous at first": partial(ours.StreamingDiLoCo, period=4, synchronous_steps=3),
    "keeping progress": partial(ours.OverlappedSGD, period=3),
    "asynchronous": partial(ours.DecoupledDiLoCo, period=4, fragments=2, **ON_TIME),
}


def noise(like, seed):
    random = torch.Generator().manual_seed(seed)
    return torch.randn(like.shape, dtype=like.dtype, generator=random).to(like.device)


def train(optimizer, params, steps, rank):
    """Gradients are the parameters plus noise; returns the parameters after each step."""
    params = list(params)
    # Copies of pageable memory would wait for the device, which can hide a missing wait.
    noises = [[noise(param, 100 * rank + step) for param in params] for step in range(steps)]
    found = []
    for of_step in noises:
        for param, added in zip(params, of_step, strict=True):
            param.grad = param.detach() + added
        optimizer.step()
        found.append([param.detach().clone() for param in params])
    return found


def of_every_form(device):
    dtypes = (torch.float32, torch.bfloat16, torch.float16, torch.float64, torch.complex64)
    values = [noise(torch.empty(7, 3, dtype=dtype), 0).to(device) for dtype in dtypes]
    weight = noise(torch.empty(2, 3, 2, 2), 1).to(device)
    values += [weight.to(memory_format=torch.channels_last), values[0].clone().T]
    # With gaps, without a dimension, and without elements.
    values += [weight.view(-1)[::2], torch.ones((), device=device), torch.ones(0, 3, device=device)]
    return [*map(Parameter, values)]


@pytest.mark.parametrize("name", METHODS)
def test_parameters_of_every_dtype_and_layout_have_the_values_of_the_cpu(name, mode, monkeypatch):
    # Pieces end in the middle of numbers.
    monkeypatch.setattr(transfers, "PIECE_BYTES", 101)

    def body(comm, device):
        params = of_every_form(device)
        optimizer = METHODS[name](SGD(params, lr=0.125, foreach=False), comm=comm)
        found = train(optimizer, params, 11, comm.rank)
        mean = optimizer.mean()
        optimizer.flush()
        assert all(mean[param].device == param.device for param in params)
        return found, [mean[param] for param in params], params

    assert_as_on_cpu(2, body)


@pytest.mark.parametrize("name", ["DiLoCo", "mixing", "keeping progress", "asynchronous"])
def test_a_model_may_move_between_devices_at_any_step(name):
    """Also while a round is running, and with a part of it left on the CPU."""

    def body(comm, device):
        model = nn.ParameterList(Parameter(torch.full((n,), 1.0 * n)) for n in (2, 3, 4, 5))
        optimizer = METHODS[name](SGD(model.parameters(), lr=0.1, foreach=False), comm=comm)
        optimizer.flush()
        other = device if device.type == "cpu" else device_of(comm.rank + 2)
        found = []
        for where in (device, "cpu", other, device):
            model.to(where)
            found += train(optimizer, model, 4, comm.rank)
        model[0].data, model[0].grad = model[0].data.cpu(), None
        found += train(optimizer, model, 6, comm.rank)
        optimizer.flush()
        return found, [*model]

    assert_as_on_cpu(2, body)


def test_a_model_that_moves_after_a_flush_is_still_averaged():
    """Four steps with gradients 1 and 3."""

    def body(comm, device):
        model = nn.ParameterList([torch.zeros(1)])
        optimizer = ours.LocalSGD(SGD(model.parameters(), lr=1.0), 2, comm=comm)
        optimizer.flush()
        model.to(device)
        for _ in range(4):
            model[0].grad = torch.full((1,), 1.0 + 2 * comm.rank, device=device)
            optimizer.step()
        return model[0].item()

    assert on_devices(2, body) == [-8, -8]


@pytest.mark.parametrize("name", ["DiLoCo", "mixing", "asynchronous"])
def test_a_program_may_train_on_its_own_stream(name):
    def body(comm, device):
        with nullcontext() if device.type == "cpu" else torch.Stream(device):
            params = [Parameter(torch.ones(n, device=device)) for n in (2, 3)]
            optimizer = METHODS[name](SGD(params, lr=0.1, foreach=False), comm=comm)
            train(optimizer, params, 11, comm.rank)
            optimizer.flush()
            return [param.tolist() for param in params]

    assert_as_on_cpu(2, body)


def test_a_fragment_has_the_values_from_when_it_left_although_steps_run_ahead():
    def body(comm, device):
        model = nn.ParameterList([torch.ones(3, device=device)])
        (arena,) = ours.adopt(model, comm).params.arenas
        copy = FlatArrays(arena.layout, np.zeros(3, np.float32))
        finish = arena.start_read(copy)
        model[0].detach().add_(1)
        torch.accelerator.current_stream().synchronize()
        finish()
        return copy.flat.tolist()

    assert on_devices(1, body) == [[1, 1, 1]]


def test_changes_on_the_host_are_kept_when_parameters_get_other_arenas():
    def body(comm, device):
        model = nn.ParameterList([torch.ones(1, device=device), torch.ones(1, device=device)])
        (arena,) = ours.adopt(model, comm).params.arenas
        with host_access():
            arena.flat[:] = 2, 3
            arranged([{"1": model[1], "0": model[0]}], {}, comm)
        return [param.item() for param in model]

    assert on_devices(1, body) == [[2, 3]]


@pytest.mark.ci
def test_a_worker_without_state_starts_its_schedule_free_optimizer_from_the_mean():
    """Worker 1 skips all steps of the first round."""

    def body(comm, device):
        param = Parameter(torch.ones(2, device=device))
        optimizer = ours.LocalSGD(ScheduleFreeSGD([param], lr=0.5), 2, comm=comm)
        optimizer.train()
        for _ in range(2):
            param.grad = param.detach().clone()
            optimizer.skip_step() if comm.rank else optimizer.step()
        return optimizer.state[param]["z"]

    assert_as_on_cpu(2, body)


@pytest.mark.parametrize("hosts", ["2", "1+1"])
@pytest.mark.parametrize("state", ["local", "mean"])
@pytest.mark.ci
def test_warm_up_buffers_and_state_have_the_values_of_the_cpu(hosts, state, mode):
    """With a layer that only one worker uses, and a spectral norm, which reads its weight."""
    torch.manual_seed(0)
    layers = spectral_norm(nn.Linear(3, 4)), nn.BatchNorm1d(4), nn.Linear(4, 4), nn.Linear(4, 4)
    first = nn.Sequential(*layers)

    def body(comm, device):
        model = deepcopy(first).to(device)
        nn.init.constant_(model[1].running_mean, comm.rank)
        buffers, inner = ours.adopt(model, comm).buffers, AdamW(model.parameters(), foreach=False)
        averager = localsgd.ModelAverager(every(2, warmup_steps=3), comm)
        stage = ours.GradientStage(model, averager, block_bytes=16)
        optimizer = ours.PostLocalSGDOptimizer(
            inner, averager, gradients=stage, state=state, buffers=buffers
        )
        batches = noise(torch.empty(8, 5, 3, device=device), comm.rank)
        for batch in batches:
            optimizer.zero_grad()
            # Ranks may share a device, whose one thread of autograd would wait for itself.
            with torch.autograd.set_multithreading_enabled(False):
                model[: 3 + comm.rank](batch).square().mean().backward()
            optimizer.step()
        return model.state_dict(), inner.state_dict()["state"]

    assert_as_on_cpu(2, body, hosts=hosts)


@pytest.mark.parametrize("kind", [partial(AdamW, lr=0.1), partial(SGD, lr=0.1, momentum=0.5)])
@pytest.mark.parametrize("name", ["DiLoCo", "mixing", "asynchronous"])
@pytest.mark.ci
def test_steps_that_a_grad_scaler_skips_do_not_count_their_samples(kind, name):
    """A fused optimizer skips them on the device, so the host learns of it later."""

    def body(comm, device):
        params = [Parameter(torch.ones(n, device=device)) for n in (2, 3)]
        optimizer = METHODS[name](kind(params, fused=True), comm=comm)
        scaler = torch.amp.GradScaler(device.type, init_scale=64.0)
        for step in range(11):
            optimizer.zero_grad()
            optimizer.record_samples(1 + step + comm.rank)
            factor = torch.inf if (step + comm.rank) % 3 == 0 else 1.0 + comm.rank
            scaler.scale(factor * sum(param.square().sum() for param in params)).backward()
            scaler.step(optimizer)
            scaler.update()
        optimizer.flush()
        return params

    assert_as_on_cpu(2, body)


def test_a_round_that_raises_leaves_what_it_leaves_on_the_cpu():
    """Finite values are averaged."""

    def body(comm, device):
        param = Parameter(torch.zeros(2, device=device))
        optimizer = ours.LocalSGD(SGD([param]), 2, comm=comm)
        optimizer.step()
        param.data.copy_(torch.tensor([comm.rank, torch.inf if comm.rank else 7.0]))
        with pytest.raises(NotFiniteError):
            optimizer.flush()
        return param

    assert_as_on_cpu(2, body)


def test_a_rule_that_knows_nothing_of_devices_reads_and_writes_the_parameters():
    """It clips them in every step, also in those without a round."""

    class Clipping(Rule):
        def after_step(self, params, step, along):
            for arena in params:
                arena["0.0"] = arena["0.0"].clip(max=2.5)
            return super().after_step(params, step, along)

    def body(comm, device):
        param = Parameter(torch.zeros(1, device=device))
        averager = localsgd.ModelAverager(every(100), comm, rule=Clipping)
        optimizer = ours.PostLocalSGDOptimizer(SGD([param], lr=1.0), averager)
        found = []
        for _ in range(4):
            param.grad = -torch.ones_like(param)
            optimizer.step()
            found.append(param.item())
        return found

    assert on_devices(1, body) == [[1, 2, 2.5, 2.5]]


def test_a_result_is_mixed_into_what_an_observer_has_changed_on_the_host():
    class Halving:
        def before(self, arenas, *others):
            arenas[0].flat[...] /= 2

        def after(self, arenas, held):
            pass

    def body(comm, device):
        params = [Parameter(torch.ones(n, device=device)) for n in (2, 3)]
        optimizer = METHODS["mixing"](SGD(params, lr=0.1, foreach=False), comm=comm)
        optimizer.averager.listeners.append(Halving())
        found = train(optimizer, params, 9, comm.rank)
        optimizer.flush()
        return found

    assert_as_on_cpu(2, body)


def test_arenas_cannot_be_used_between_the_calls_of_an_averager():
    def body(comm, device):
        (arena,) = ours.adopt(nn.Linear(1, 1).to(device), comm).params.arenas
        for use in (lambda: arena.flat, arena.read, lambda: arena["bias"]):
            with pytest.raises(RuntimeError, match="only during a call of the averager"):
                use()

    on_devices(1, body)


def test_adopt_gives_all_devices_the_model_of_rank_0(mode):
    def body(comm, device):
        model = nn.Sequential(nn.Linear(2, 2), nn.Linear(2, 2).requires_grad_(False)).to(device)
        model.register_buffer("gaps", torch.ones(4, device=device)[::2])
        for tensor in model.state_dict().values():
            tensor.fill_(1.0 + comm.rank)
        ours.adopt(model, comm, rules={"gaps": "mean"})
        return {value for each in model.state_dict().values() for value in each.flatten().tolist()}

    assert on_devices(3, body) == [{1.0}] * 3


@simulated
def test_memory_is_pinned_as_long_as_a_model_is_on_a_device():
    def body(comm, device):
        model = nn.Linear(10, 100, bias=False)
        optimizer = ours.LocalSGD(SGD(model.parameters()), 2, comm=comm)
        with SIM.counting() as on_the_cpu:
            optimizer.flush()
        model.to(device)
        with SIM.counting() as moved:
            optimizer.flush()
        torch.accelerator.synchronize()
        return on_the_cpu["pinned"], moved["pinned"]

    gc.collect()
    with SIM.counting() as used:
        assert on_devices(1, body) == [(0, 4000)]
        gc.collect()
    assert used["pinned"] == 0


@pytest.mark.parametrize(
    "wrap",
    [METHODS["DiLoCo"], partial(METHODS["mixing"], fragments=[["0.0", "0.1"], ["0.2", "0.3"]])],
)
def test_workers_that_are_sharded_over_devices_have_the_values_of_whole_ones(wrap):
    """FSDP2 over two devices for each worker, whose ranks see the same samples."""

    def trained(comm, device, shard):
        model = nn.Sequential(nn.Linear(3, 7), nn.Linear(7, 3))
        for seed, param in enumerate(model.parameters()):
            param.data = noise(param, seed).to(device)
        shard(model)
        optimizer = wrap(SGD(model.parameters(), lr=0.01, foreach=False), comm=comm)
        for batch in noise(torch.empty(9, 4, 3, device=device), optimizer.averager.comm.rank):
            optimizer.zero_grad()
            model(batch).square().mean().backward()
            optimizer.step()
        optimizer.flush()
        return model(torch.eye(3).to(device)).tolist()

    def body(comm, device):
        mesh = init_device_mesh(device.type, (2, 2), mesh_dim_names=("worker", "shard"))
        return trained(comm, device, partial(fully_shard, mesh=mesh["shard"]))

    found = on_connected_devices(4, body)
    assert_same(found, 2 * on_cpu(2, partial(trained, shard=lambda model: None)))
