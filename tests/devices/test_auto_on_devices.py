"""``AutoSGD`` on devices has the bits of the CPU, through all changes of its setting."""

from __future__ import annotations

import pytest
import torch
from torch import nn

from accelerator import on_connected_devices
from localsgd.torch import AutoSGD

LOCAL = {"period": 4, "bits": 2, "fragments": 2, "delay": 1, "outer_momentum": 0.5}
DIRECT = {"period": 2, "bits": 1, "direct": True, "beta2_root": 2, "moment_period": 2}
SETTINGS = {2: {"bits": 8}, 4: {**LOCAL, "lr_factor": 0.5}, 9: DIRECT, 13: {"period": 2}, 16: {}}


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
        optimizer = AutoSGD(torch.optim.SGD(model.parameters()), model=model, comm=comm)
        chooser = optimizer.averager.averager.plan.chooser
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
