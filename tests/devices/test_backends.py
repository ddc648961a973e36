"""With a backend for devices, as with NCCL, training has the CPU's bits and needs no host."""

from __future__ import annotations

import copy
import gc
import types
import warnings
from functools import partial

import pytest
import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.nn.parallel import DistributedDataParallel
from torch.optim import SGD, AdamW

import localsgd
import localsgd.torch as ours
from localsgd.torch.device import Link, connections, link_for, mean
from support.accelerator import BACKEND, KIND, SIM, assert_same, on_connected_devices, simulated
from support.torch_ranks import run_ranks

CPU = torch.device("cpu")
ON_DEVICE = partial(ours.DiLoCo, outer_on_device=True)


def network(device, dtype=torch.float32):
    torch.manual_seed(0)
    return nn.Sequential(nn.Linear(7, 9), nn.Tanh(), nn.Linear(9, 5)).to(device, dtype)


def train(model, optimizer, rank, steps):
    first = next(model.parameters())
    for step in steps:
        inputs = torch.randn(3, 7, generator=torch.Generator().manual_seed(100 * rank + step))
        inputs = inputs.to(first.dtype)
        if not first.is_cpu:
            # A copy of pageable memory would wait for the device.
            inputs = inputs.pin_memory().to(first.device, non_blocking=True)
        optimizer.zero_grad()
        model(inputs).square().mean().backward()
        optimizer.step()


def values(model):
    return [getattr(it, "_local_tensor", it).detach().cpu().clone() for it in model.parameters()]


def assert_as_on_cpu(size, work, hosts=""):
    def body(comm, device):
        found = work(comm, device)
        with pytest.MonkeyPatch.context() as patch:
            # A real device rounds in its own way, so it is compared with itself through the host.
            patch.setenv("LOCALSGD_DEVICE_BACKEND", "none")
            assert_same(found, work(comm, CPU if SIM else device))

    on_connected_devices(size, body, hosts)


def method(kind, *arguments, inner=SGD, **options):
    def wrap(model):
        return model, kind(inner(model.parameters(), 0.1, foreach=False), *arguments, **options)

    return wrap


def warming_up(model):
    inner = SGD(model.parameters(), 0.1, foreach=False)
    optimizer = ours.PostLocalSGDOptimizer(inner, ours.PeriodicModelAverager(2, 100))
    # Several blocks, which start during the backward pass.
    optimizer.gradients = ours.GradientStage(model, optimizer.averager, block_bytes=40)
    return model, optimizer


def hooked(model):
    ddp = DistributedDataParallel(model)
    ddp.register_comm_hook(ours.PostLocalSGDState(None, None, 100), ours.post_localSGD_hook)
    return ddp, SGD(model.parameters(), 0.1, foreach=False)


LEAVES_OUT = localsgd.Guard("leave out")
# With the waits of a step that has a round.
TRAININGS = {
    "mean": (method(ours.LocalSGD, 2), 1),
    "mean without a guard": (method(ours.LocalSGD, 2, guard=None), 0),
    "mean that may leave out": (method(ours.LocalSGD, 2, guard=LEAVES_OUT), 2),
    "state": (method(ours.LocalSGD, 2, inner=AdamW, state="mean"), 2),
    "warm-up": (warming_up, 0),
    "hook": (hooked, 0),
    "DiLoCo": (method(ON_DEVICE, 2, synchronous_steps=2), 2),
    "SlowMo": (method(ours.SlowMo, 2, outer_on_device=True), 2),
}


@pytest.mark.parametrize("name", TRAININGS)
@pytest.mark.parametrize(("size", "hosts"), [(2, "2"), (3, "2+1"), (4, "0,3/1,2")])
def test_training_has_the_bits_of_the_cpu(name, size, hosts):
    def work(comm, device):
        found = []
        for dtype in (torch.float32, torch.bfloat16):
            model, optimizer = TRAININGS[name][0](network(device, dtype))
            with pytest.MonkeyPatch.context() as patch:
                patch.setattr(mean, "PIECE_BYTES", 160)
                train(model, optimizer, comm.rank, range(6))
            found.append(values(model))
        return found

    assert_as_on_cpu(size, work, hosts)


@pytest.mark.long
@pytest.mark.parametrize("hosts", ["+".join("1" * 9), "2+1+1+1+1+1+1+1"])
def test_many_hosts_have_the_bits_of_the_cpu(hosts):
    def work(comm, device):
        model, optimizer = TRAININGS["DiLoCo"][0](network(device, torch.bfloat16))
        for step in range(6):
            optimizer.record_samples(3 + (comm.rank > 5))
            train(model, optimizer, comm.rank, [step])
        return [values(model)]

    assert_as_on_cpu(9, work, hosts)


def cost(model, optimizer, comm):
    """The bytes to the host and back, and the waits, in the eighth step."""
    with pytest.MonkeyPatch.context() as patch:
        # test_copies.py counts the samples that show writes, which the first step chooses.
        patch.setattr("localsgd.torch.options.tensor_weights.chosen_among", lambda count: [])
        train(model, optimizer, comm.rank, range(7))
    gc.collect()  # an arena of an earlier test waits for its device when it is freed
    with SIM.counting() as used:
        train(model, optimizer, comm.rank, [7])
    inputs = 3 * 7 * 4
    return used["to_host"], used["to_device"] - inputs, used["syncs"]


@simulated
@pytest.mark.parametrize("name", TRAININGS)
def test_nothing_goes_through_the_host(name):
    wrap, waits = TRAININGS[name]
    found = on_connected_devices(2, lambda comm, device: cost(*wrap(network(device)), comm))
    assert found == [(0, 0, waits)] * 2


@pytest.mark.parametrize("kind", [ours.LocalSGD, ON_DEVICE], ids=["mean", "DiLoCo"])
def test_sharded_workers_average_each_shard_on_its_devices(kind):
    def work(comm, device):
        mesh = init_device_mesh(device.type, (2, 2), mesh_dim_names=("worker", "shard"))
        model = fully_shard(network(device), mesh=mesh["shard"])
        optimizer = kind(AdamW(model.parameters(), 0.1, foreach=False), 2, state="mean")
        if SIM and device != CPU:
            assert cost(model, optimizer, comm) == (0, 0, 3 if kind is ours.LocalSGD else 4)
        else:
            train(model, optimizer, comm.rank, range(8))
        return values(model)

    assert_as_on_cpu(4, work)


@simulated
@pytest.mark.parametrize("kind", [ours.LocalSGD, ON_DEVICE], ids=["mean", "DiLoCo"])
@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
@pytest.mark.parametrize("hosts", ["2", "1+1", "2+1"])
def test_a_mean_takes_at_most_256_mib_of_the_device(kind, dtype, hosts):
    """At a scale of 1 to 1024, for a model of 1 GiB in one tensor."""

    def body(comm, device):
        param = nn.Parameter(torch.zeros((1 << 20) // dtype.itemsize, dtype=dtype, device=device))
        optimizer = kind(SGD([param]), 1)
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(mean, "PIECE_BYTES", mean.PIECE_BYTES >> 10)
            optimizer.step()
            with SIM.counting() as used:
                optimizer.step()
        return used["peak"]

    for peak in on_connected_devices(sum(map(int, hosts.split("+"))), body, hosts):
        assert 48 << 10 <= peak <= 256 << 10


def test_gradients_may_be_missing_skipped_or_weighted():
    """No rank uses the last parameter, and only rank 0 the second."""

    def work(comm, device):
        model = nn.ParameterList([torch.ones(11, device=device) for _ in range(3)])
        _, optimizer = warming_up(model)
        found = []
        for skipping in ([], [1], [0, 1, 2]):
            optimizer.zero_grad()
            optimizer.averager.record_samples(1 + 2 * comm.rank)
            if comm.rank in skipping:
                optimizer.skip_step()
            else:
                used = model[0] + model[1] if comm.rank == 0 else model[0]
                (used.square().sum() * (1 + comm.rank)).backward()
                optimizer.step()
            assert model[2].grad is None
            found.append(values(model))
        return found

    assert_as_on_cpu(3, work)


@pytest.mark.parametrize("kind", [ours.DiLoCo, partial(ours.StreamingDiLoCo, fragments=2)])
def test_state_is_averaged_on_the_devices_while_outer_steps_use_the_host(kind):
    def work(comm, device):
        model, optimizer = method(kind, 4, inner=AdamW, state="mean")(network(device))
        train(model, optimizer, comm.rank, range(9))
        optimizer.flush()
        return values(model)

    assert_as_on_cpu(2, work)


@pytest.mark.ci
def test_state_that_is_missing_or_not_finite_comes_from_the_others():
    def work(comm, device):
        param = nn.Parameter(torch.zeros(4, device=device))
        inner = SGD([param], 0.1, momentum=0.5, foreach=False)
        optimizer = ours.LocalSGD(inner, 100, state="mean")
        param.grad = torch.full_like(param, 4.0) if comm.rank else None
        optimizer.step()
        if comm.rank == 2:
            inner.state[param]["momentum_buffer"][1] = torch.nan
        with warnings.catch_warnings():
            warnings.filterwarnings("ignore", "rank 2 takes optimizer state from the others")
            optimizer.flush()
        return inner.state[param]["momentum_buffer"].tolist()

    assert on_connected_devices(3, work) == [[2.0] * 4] * 3


def test_the_outer_state_returns_from_the_device_whenever_the_host_needs_it():
    """For a state dict, a copy, a load, a frozen layer, and a model that moves to the CPU."""

    def work(comm, device):
        model, optimizer = method(ON_DEVICE, 2)(network(device))
        train(model, optimizer, comm.rank, range(4))
        saved = copy.deepcopy(optimizer.state_dict())
        train(model, optimizer, comm.rank, range(4))
        found = [
            saved["averager"]["outer"],
            copy.deepcopy(optimizer).state_dict()["averager"]["outer"],
        ]
        for change in (
            partial(optimizer.load_state_dict, saved),
            partial(model[0].requires_grad_, False),
            model.cpu,
        ):
            train(model, optimizer, comm.rank, range(2))
            change()
            train(model, optimizer, comm.rank, range(4))
            found.append(values(model))
        return found

    assert_as_on_cpu(2, work)


@pytest.mark.parametrize("kind", [ours.StreamingDiLoCo, ours.EASGD])
def test_outer_steps_that_need_the_host_refuse_the_option(kind):
    with pytest.raises(ValueError, match="outer_on_device needs blocking rounds"):
        kind(SGD([nn.Parameter(torch.zeros(1)) for _ in range(4)]), 16, outer_on_device=True)


def mean_of_ranks(comm, device):
    """The mean of the ranks' numbers, and whether it was computed on the devices."""
    param = nn.Parameter(torch.full((3,), float(comm.rank), device=device))
    ours.average_parameters([param], comm)
    return param[0].item(), link_for(comm, [param]) is not None


@simulated
@pytest.mark.parametrize("failing", [[0, 1], [1]], ids=["all ranks", "one rank"])
def test_a_backend_that_fails_is_tried_once_and_all_ranks_use_the_host(failing):
    def refuse(*arguments):
        raise NotImplementedError("no all-to-all")

    def body(comm, device):
        with pytest.MonkeyPatch.context() as patch, warnings.catch_warnings(record=True) as said:
            warnings.simplefilter("always")
            if comm.rank in failing:
                patch.setattr(Link, "_reduce", refuse)
            found = [mean_of_ranks(comm, device) for _ in range(2)]
        return found, [str(warning.message) for warning in said]

    (first, (warning,)), second = on_connected_devices(2, body)
    assert first == [(0.5, False)] * 2 and second == (first, [])
    assert f"the backend {BACKEND!r} failed on rank" in warning and "no all-to-all" in warning


@simulated
@pytest.mark.parametrize("name", ["extended", "unknown"])
def test_the_variable_names_another_backend(name):
    """Vendors register theirs in two ways; newer releases of torch use the second for NCCL, too."""

    def create(given, options):
        return dist.ProcessGroupGloo(given.store, given.group_rank, given.group_size, given.timeout)

    def body(comm, device):
        with pytest.MonkeyPatch.context() as patch, warnings.catch_warnings(record=True) as said:
            warnings.simplefilter("always")
            if name == "extended":
                dist.Backend.register_backend(name, create, extended_api=True, devices=[KIND])
            patch.setenv("LOCALSGD_DEVICE_BACKEND", name)
            return mean_of_ranks(comm, device), ["no backend" in str(it.message) for it in said]

    works = name == "extended"
    assert on_connected_devices(2, body)[0] == ((0.5, works), [] if works else [True])


def test_a_backend_that_never_connects_is_given_up():
    def body(comm, device):
        with pytest.MonkeyPatch.context() as patch, warnings.catch_warnings(record=True) as said:
            warnings.simplefilter("always")
            patch.setattr(connections._Trial, "start", lambda *_: None)
            patch.setattr(connections, "TRIAL_S", 0.5)
            return mean_of_ranks(comm, device), ["within 0.5 s" in str(it.message) for it in said]

    assert on_connected_devices(2, body) == [((0.5, False), [True]), ((0.5, False), [])]


@pytest.mark.parametrize("reason", ["variable", "a rank on the CPU", "a shared device", "none"])
def test_the_host_averages_without_a_word(reason):
    def body(comm, device):
        with pytest.MonkeyPatch.context() as patch:
            if reason == "variable" and comm.rank == 1:
                patch.setenv("LOCALSGD_DEVICE_BACKEND", "none")
            if reason == "a shared device":
                same = types.SimpleNamespace(uuid="GPU-1")
                module = torch.get_device_module(KIND)
                patch.setattr(module, "get_device_properties", lambda _: same, raising=False)
            on_cpu = reason == "a rank on the CPU" and comm.rank == 1
            return mean_of_ranks(comm, CPU if on_cpu else device)

    assert on_connected_devices(2, body) == [(0.5, reason == "none")] * 2


@simulated
def test_a_program_that_chose_gloo_averages_on_the_host_and_its_hook_pins_what_it_copies():
    def body(rank):
        device = ours.local_device()
        model = nn.Linear(2, 1, bias=False).to(device)
        inputs, group = (
            torch.full((1, 2), float(rank), device=device),
            dist.new_group(backend=BACKEND),
        )
        ddp = DistributedDataParallel(model, process_group=group)
        ddp.register_comm_hook(ours.PostLocalSGDState(None, None, 9), ours.post_localSGD_hook)
        loss = ddp(inputs).sum()
        with SIM.counting() as used:
            loss.backward()
        counts = [used[name] for name in ("to_host", "to_device", "pageable")]
        return model.weight.grad.tolist(), counts, mean_of_ranks(ours.world(), device)

    assert run_ranks(2, body) == [([[0.5, 0.5]], [8, 8, 0], (0.5, False))] * 2
