"""``AutoSGD`` on devices has the bits of the CPU, through all changes of its setting."""

from __future__ import annotations

import math
from contextlib import nullcontext
from functools import partial

import pytest
import torch
from torch import nn

from localsgd.core.refusals import replicas
from localsgd.torch import AutoSGD, LocalSGD
from localsgd.tuning import resources
from support.accelerator import KIND, SIM, on_connected_devices, simulated

pytestmark = pytest.mark.ci

MODULE = torch.get_device_module(KIND)

LOCAL = {"period": 4, "bits": 2, "fragments": 2, "delay": 1, "outer_momentum": 0.5}
DIRECT = {"period": 2, "bits": 1, "direct": True, "beta2_root": 2, "moment_period": 2}
SETTINGS = {
    2: {"bits": 8},
    4: {**LOCAL, "lr_factor": 0.5, "mixing": 0.3},
    9: DIRECT,
    13: {"period": 2},
    16: {},
}


def trained(comm, device, **options):
    """Its gradients need no sums, which a device may compute in another order."""
    random = torch.Generator().manual_seed(comm.rank)
    model = nn.ParameterList(torch.zeros(size, device=device) for size in (700, 300, 20))
    optimizer = AutoSGD(
        torch.optim.SGD(model.parameters(), lr=0.5), model=model, comm=comm, **options
    )
    for _ in range(20):
        optimizer.zero_grad()
        targets = [torch.randn(len(it), generator=random).to(device) for it in model]
        sum(
            (it - target).square().sum() / 2 for it, target in zip(model, targets, strict=True)
        ).backward()
        optimizer.step()
    optimizer.flush()
    return torch.cat([it.detach().cpu() for it in model])


@pytest.mark.parametrize("hosts", ["1+1+1", "2+1"])
@pytest.mark.parametrize(
    "options", [{"settings": SETTINGS}, {"waiting": 0.9999}], ids=["given", "timed"]
)
def test_it_has_the_bits_of_the_cpu(hosts, options, mode):
    def body(comm, device):
        expected = trained(comm, torch.device("cpu"), **options)
        assert torch.equal(trained(comm, device, **options), expected)

    on_connected_devices(3, body, hosts)


def test_it_measures_the_link_between_devices_and_the_copies_to_the_host():
    def body(comm, device):
        model = nn.Linear(40, 40, device=device)
        optimizer = AutoSGD(
            torch.optim.SGD(model.parameters()), model=model, comm=comm, synchronous=False
        )
        chooser = optimizer.averager.rule.plan.chooser
        costs = chooser.prober.exact(chooser._size)
        assert costs.copy_s > 0 and costs.gradients_s(None, 4) == costs.direct_s > 0

    on_connected_devices(2, body, "1+1")


def test_a_buffer_that_steps_read_is_that_of_rank_0_in_synchronous_steps():
    def body(comm, device):
        model = nn.ParameterList([torch.zeros(2, device=device)])
        model.register_buffer("seen", torch.zeros(2, device=device))
        optimizer = AutoSGD(
            torch.optim.SGD(model.parameters()), model=model, comm=comm, settings={}
        )
        for _ in range(2):
            model.seen += 1 + comm.rank
            model[0].sum().backward()
            optimizer.step()
        assert model.seen.tolist() == [2, 2]

    on_connected_devices(2, body, "1+1")


def started(model, comm, **options):
    return AutoSGD(torch.optim.SGD(model.parameters(), lr=1.0), model=model, comm=comm, **options)


def test_a_buffer_comes_from_the_first_worker_whose_values_are_finite():
    """Through ``data`` a change leaves no trace, and the mask is not finite anywhere."""

    def body(comm, device):
        model = nn.ParameterList([torch.zeros(2, device=device)])
        model.register_buffer("mask", torch.full((3,), -math.inf, device=device))
        model.register_buffer("count", torch.zeros((), dtype=torch.int64, device=device))
        model.register_buffer("seen", torch.zeros(2, device=device))
        optimizer = started(model, comm, settings={})
        for change in (1 + comm.rank, 10 * comm.rank or math.nan):
            model.seen.data += change
            model.count.data -= 1 + comm.rank
            model[0].sum().backward()
            optimizer.step()
        return model.seen.tolist(), model.count.item()

    assert on_connected_devices(3, body, "1+2") == [([11, 11], -3)] * 3


@simulated
def test_a_mask_adds_no_copy_to_the_host_and_no_wait_to_a_synchronous_step():
    def body(comm, device):
        model = nn.ParameterList([torch.zeros(2, device=device)])
        model.register_buffer("mask", torch.ones(64, 64, device=device))
        optimizer = started(model, comm, settings={})
        for _ in range(2):
            with SIM.counting() as used:
                model[0].sum().backward()
                optimizer.step()
        return used["to_host"], used["syncs"]

    # Each step copies two samples of the parameter, which show writes to it.
    assert on_connected_devices(2, body, "1+1") == [(2 * 2 * 4, 0)] * 2


@simulated
def test_workers_are_compared_by_a_few_values_of_their_devices():
    def body(comm, device):
        model = nn.ParameterList([torch.zeros(4096, device=device, dtype=torch.bfloat16)])
        optimizer = started(model, comm, settings={})
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(replicas.log, "warning", (said := []).append)
            to_host = {}
            for step in range(1, 65):
                model[0].data[256] += comm.rank * (step == 60) * 16
                with SIM.counting() as used:
                    model[0].sum().backward()
                    optimizer.step(), optimizer.zero_grad()
                to_host[step] = used["to_host"]
        is_equal = bool(model[0][256] == model[0][0])
        return to_host[8] - to_host[7], is_equal, ["differ after step 64" in it for it in said]

    assert on_connected_devices(2, body, "1+1") == [(32, True, [True]), (32, True, [])]


@simulated
def test_a_model_on_two_devices_gets_the_mean_in_every_step():
    """The hooks of their gradients run in two threads."""

    def body(comm, device):
        towers = nn.ModuleList(nn.Linear(8, 8, device=f"sim:{index}") for index in (0, 1))
        optimizer, x, found = started(towers, comm, settings={}), torch.ones(1, 8), set()
        for _ in range(40):
            optimizer.zero_grad()
            own = (1 + 2 * comm.rank) * x
            sum(tower(own.to(tower.weight.device)).sum().cpu() for tower in towers).backward()
            found.update(tower.weight.grad.mean().item() for tower in towers)
            optimizer.step()
        return found

    assert on_connected_devices(2, body, "1+1") == [{2}] * 2


@simulated
@pytest.mark.parametrize(
    "method",
    [
        AutoSGD,
        partial(AutoSGD, settings={0: {"bits": 8}}),
        partial(LocalSGD, period=8, warmup_steps=8),
    ],
    ids=["timed", "8 bits", "warm-up"],
)
def test_a_captured_pass_neither_waits_nor_sends_and_steps_average_its_replays(method):
    """The device only claims to capture, and a replay is a write to the same gradient."""

    def body(comm, device):
        model, own = nn.ParameterList([torch.zeros(2, device=device)]), 1.0 + 2 * comm.rank
        optimizer = method(torch.optim.SGD(model.parameters(), lr=1.0), model=model, comm=comm)
        before = comm.traffic
        with pytest.MonkeyPatch.context() as patch, SIM.counting() as used:
            patch.setattr(MODULE, "is_current_stream_capturing", lambda: True, raising=False)
            model[0].sum().backward()
        assert used["syncs"] == 0 and comm.traffic == before
        gradient = model[0].grad
        for _ in range(2):
            gradient.fill_(own)
            optimizer.step()
        return model[0].tolist()

    assert on_connected_devices(2, body, "1+1") == [[-4, -4]] * 2


@simulated
@pytest.mark.parametrize(
    ("host", "device", "lack"),
    [(4100, 2048, None), (4000, 2048, "4.1 kB .* host"), (4100, 2000, "2.05 kB .* device")],
)
def test_the_check_of_memory_counts_the_host_and_the_device(host, device, lack):
    """A fragment has 2,048 bytes, and the host has two of it."""

    def body(comm, own_device):
        model = nn.ParameterList(torch.zeros(512, device=own_device) for _ in range(2))
        figures = {"mem_get_info": (device - 100, 0), "memory_reserved": 900}
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(resources, "_SMALL_BYTES", 0)
            patch.setattr(resources, "available_bytes", lambda: host)
            for name, value in {**figures, "max_memory_allocated": 800}.items():
                patch.setattr(MODULE, name, lambda _, value=value: value, raising=False)
            with pytest.raises(MemoryError, match=lack) if lack else nullcontext():
                started(model, comm, settings={9: {"period": 4, "fragments": 2, "delay": 1}}).step()

    on_connected_devices(2, body, "1+1")


def test_pruned_zeros_and_regular_writes_survive_loading_and_a_flush():
    def work(comm, device):
        model = nn.ParameterList([torch.ones(16, 16).tril().to(device)])
        (weight,) = model
        gradient = (1 + comm.rank) * weight.detach()
        inner = torch.optim.SGD([weight], lr=0.01)
        optimizer = AutoSGD(inner, model=model, comm=comm, settings={0: {"period": 4, "bits": 2}})
        for step in range(1, 19):
            optimizer.zero_grad()
            (weight * gradient).sum().backward()
            optimizer.step()
            if step % 5 == 0:
                weight.data.mul_(1.01)
                optimizer.load_state_dict(optimizer.state_dict())
            if step == 3:
                weight.data.mul_(1.001)
        weight.data[15, 14 + comm.rank] = 0
        optimizer.flush()
        return weight.detach().cpu()

    first, second = on_connected_devices(2, work, hosts="1+1")
    assert first.equal(second) and (first == 0).sum() == 120
