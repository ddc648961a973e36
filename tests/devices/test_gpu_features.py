"""What programs use only on accelerators: graphs, generators of devices, offloading."""

from __future__ import annotations

import pytest
import torch
from torch import nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import CPUOffloadPolicy, fully_shard
from torch.optim import SGD, Adam, AdamW

import localsgd.torch as ours
from localsgd import every, lr
from localsgd.torch.options.optimizer_state import reset_state
from support.accelerator import KIND, SIM, on_connected_devices, on_devices, simulated

MODULE = torch.get_device_module(KIND)


def test_a_step_is_refused_while_a_graph_is_captured(monkeypatch):
    def body(comm, device):
        param = nn.Parameter(torch.zeros(1, device=device))
        optimizer, param.grad = ours.LocalSGD(SGD([param], lr=1.0), 2), torch.ones_like(param)
        optimizer.step()
        monkeypatch.setattr(MODULE, "is_current_stream_capturing", lambda: True, raising=False)
        with pytest.raises(RuntimeError, match=r"call step\(\) after each replay"):
            optimizer.step()
        return param.item(), optimizer.averager.step

    assert on_devices(1, body) == [(-1.0, 1)]


@simulated
def test_a_rate_changes_a_tensor_in_place_without_a_wait():
    def body(comm, device):
        param, rate = nn.Parameter(torch.zeros(1, device=device)), torch.ones((), device=device)
        inner = AdamW([param], lr=rate, fused=True)
        optimizer = ours.LocalSGD(inner, 100, rate=lr.linear(4, 1.0, 0.0))
        param.grad, seen = torch.ones_like(param), []
        optimizer.step()
        with SIM.counting() as used:
            for _ in range(3):
                optimizer.step()
                seen.append(rate.clone())
        return inner.param_groups[0]["lr"] is rate, [*map(float, seen)], used["syncs"]

    assert on_devices(1, body) == [(True, [0.75, 0.5, 0.25], 0)]


@pytest.mark.ci
def test_the_state_of_a_capturable_optimizer_is_reset_in_place():
    def body(comm, device):
        param = nn.Parameter(torch.zeros(2, device=device))
        optimizer, param.grad = Adam([param], fused=True, capturable=True), torch.ones_like(param)
        optimizer.step()
        first, state = param.detach().clone(), dict(optimizer.state[param])
        param.grad.fill_(-5.0)
        optimizer.step()
        reset_state(optimizer)
        assert all(optimizer.state[param][key] is tensor for key, tensor in state.items())
        param.detach().zero_()
        param.grad.fill_(1.0)
        optimizer.step()
        assert torch.equal(param, first)

    on_devices(1, body)


@simulated
def test_survival_keeps_its_copy_of_the_optimizers_state_on_the_host():
    def body(comm, device):
        param = nn.Parameter(torch.zeros(4096, device=device))
        optimizer = ours.LocalSGD(Adam([param]), 2, state="mean")
        ours.Survival(optimizer)
        param.grad = torch.ones_like(param)
        optimizer.step()
        with SIM.counting() as used:
            optimizer.step()
        return used["memory"]

    assert on_devices(2, body, fault_tolerant=True) == [0, 0]


@pytest.fixture
def draw(monkeypatch):
    """Draws from a device's default generator; the simulated one would use the CPU's."""
    if not SIM:
        return lambda device: torch.rand(3, device=device).tolist()
    own = [torch.Generator().manual_seed(index) for index in range(MODULE.device_count())]
    monkeypatch.setattr(MODULE, "get_rng_state", lambda device: own[device.index].get_state())
    monkeypatch.setattr(MODULE, "set_rng_state", lambda state, at: own[at.index].set_state(state))
    return lambda device: torch.rand(3, generator=own[device.index]).tolist()


def checkpoints(folder, device):
    parts = {"model": nn.Linear(1, 1).to(device), "dropout": torch.default_generator}
    return ours.Checkpoints(folder, parts, when=every(1))


def saved(folder, device):
    saves = checkpoints(folder, device)
    saves.after(1)
    saves.close()


def loaded(folder, device):
    saves = checkpoints(folder, device)
    assert saves.load() == 1
    saves.close()


@pytest.mark.filterwarnings("ignore:the checkpoint was saved by")
def test_dropout_on_a_device_resumes_and_an_added_rank_gets_other_numbers(draw, tmp_path):
    def first(comm, device):
        saved(tmp_path, device)
        return draw(device)

    def resumed(comm, device):
        loaded(tmp_path, device)
        return draw(device)

    before = on_devices(1, first)
    assert on_devices(1, resumed) == before
    if torch.accelerator.device_count() > 1:
        grown = on_devices(2, resumed)
        assert grown[0] == before[0] != grown[1] and on_devices(2, resumed) == grown


@pytest.mark.parametrize("saves_device", [False, True])
def test_a_generator_moves_between_runs_with_and_without_devices(saves_device, tmp_path):
    def body(comm, device):
        drawn = []
        for uses_device, call in ((saves_device, saved), (not saves_device, loaded)):
            with pytest.MonkeyPatch.context() as patch:
                patch.setattr(MODULE, "is_initialized", lambda: False)
                call(tmp_path, device if uses_device else "cpu")
            drawn.append(torch.rand(3).tolist())
        assert drawn[0] == drawn[1]

    on_devices(1, body)


@pytest.mark.parametrize("registers", ["yes", "no"])
def test_fsdp_with_cpu_offload_trains_like_without(registers):
    """Two workers of one rank; FSDP2's shards stay in its own pinned memory."""

    def body(comm, device):
        if SIM:
            SIM.configure(registers=registers)
        mesh = init_device_mesh(KIND, (2, 1), mesh_dim_names=("worker", "shard"))["shard"]
        found = []
        for options in ({}, {"offload_policy": CPUOffloadPolicy()}):
            torch.manual_seed(comm.rank)
            model, inputs = nn.Sequential(nn.Linear(4, 4), nn.Linear(4, 2)), torch.randn(8, 4)
            for part in (*model, model):
                fully_shard(part, mesh=mesh, **options)
            ours.adopt(model)
            optimizer = ours.LocalSGD(SGD(model.parameters(), lr=0.1, foreach=False), 2)
            found.append([])
            for _ in range(6):
                optimizer.zero_grad()
                loss = model(inputs.to(device)).square().mean()
                loss.backward()
                optimizer.step()
                found[-1].append(loss.item())
        is_pinned = all(param.to_local().is_pinned() for param in model.parameters())
        if SIM:
            SIM.configure()
        return *found, is_pinned

    for plain, offloaded, is_pinned in on_connected_devices(2, body):
        assert offloaded == pytest.approx(plain, rel=1e-4) and plain[-1] < plain[0]
        assert not SIM or is_pinned
