"""A device encodes and decodes gradients in 4 and 2 bits, and only messages reach the host."""

from functools import partial

import numpy as np
import pytest
import torch
from torch import nn

from localsgd.comm.codecs.levels import Levels
from localsgd.gradients.exchange import Exchange
from localsgd.gradients.pieces import PIECE_VALUES, message_bytes
from localsgd.torch import AutoSGD
from localsgd.torch.arrays.forms import array_on
from localsgd.torch.gradients.on_device import follow_codec, start_on_device
from support.accelerator import (
    SIM,
    assert_same,
    on_connected_devices,
    on_cpu,
    on_devices,
    simulated,
)
from support.rounded_gradients import assert_formula, gradient_of, mean_by_hand

pytestmark = pytest.mark.ci

SHAPES = [(40, 37), (11,), (40, 37), (130, 10)]


def exchange_on_device(exchange, gradients):
    start_on_device(exchange, gradients, None, ())
    exchange.wait()
    follow_codec(gradients[0].device)


def test_a_device_has_the_bits_of_the_host(mode):
    def body(comm, device):
        given = [torch.tensor(gradient_of(comm.rank, shape)) for shape in SHAPES]
        given += [given[0] * scale for scale in (0, 1e-25, 1e25, 1, 1)]
        given[-1][20, 3] = torch.nan
        given[-2][20, 20] = -torch.inf
        for bits, dtype in (
            (4, torch.float32),
            (2, torch.bfloat16),
            (4, torch.half),
            (2, torch.double),
        ):
            exchange = Exchange(comm, Levels(bits))
            on_host = [grad.to(dtype, copy=True) for grad in given]
            on_device = [grad.to(device) for grad in on_host]
            exchange.start([*map(array_on, on_host)])
            exchange_on_device(exchange, on_device)
            found = [grad.cpu() for grad in on_device]
            torch.testing.assert_close(found, on_host, rtol=0, atol=0, equal_nan=True)

    on_devices(3, body, hosts="1+1+1")


def train(comm, device):
    """Returns the bytes that the last step has copied to the host."""
    model = nn.ParameterList(torch.zeros(shape, device=device) for shape in [*SHAPES, (2,)])
    settings = {0: {"bits": 4}, 2: {"bits": 2}}
    optimizer = AutoSGD(
        torch.optim.SGD(model.parameters(), 0.1), model=model, comm=comm, settings=settings
    )
    ranks = range(comm.size)
    given = [[gradient_of(rank, shape) for rank in ranks] for shape in SHAPES]
    # Only the first rank uses the third parameter, and none the last.
    given[2][1:] = [np.zeros_like(grad) for grad in given[2][1:]]
    own = [(param, grads[comm.rank]) for param, grads in zip(model, given, strict=False)]
    for bits, weights in (4, [1, 1, 1]), (4, [0, 0, 1]), (2, [1, 3, 2]):
        weights = weights[-comm.size :]
        optimizer.zero_grad()
        optimizer.record_samples(weights[comm.rank])
        loss = sum(
            (param * torch.tensor(grad).to(device)).sum() for param, grad in own if grad.any()
        )
        before = SIM.counters()["to_host"] if SIM else 0
        loss.backward()
        copied = SIM.counters()["to_host"] - before if SIM else 0
        for param, grads in zip(model, given, strict=False):
            assert_formula(
                param.grad.cpu().numpy(), mean_by_hand(grads, comm.topology.hosts, bits, weights)
            )
        assert model[-1].grad is None
        optimizer.step()
    return copied


@pytest.mark.parametrize(
    ("run", "hosts", "stays_on_devices"),
    [
        (on_cpu, "2+1", False),
        (on_devices, "2+1", False),
        (on_devices, "1+1+1", True),
        (on_connected_devices, "2+1", True),
    ],
)
def test_auto_sgd_has_the_formula_also_with_weights_and_unused_parameters(
    run, hosts, stays_on_devices
):
    copied = run(3, train, hosts=hosts)
    if SIM and stays_on_devices:
        assert sum(copied) == len(hosts.split("+")) * message_bytes(Levels(2), [*SHAPES, (2,)], 4)


@simulated
def test_a_large_matrix_needs_the_memory_of_one_piece():
    # Otherwise queued kernels keep their tensors, which a GPU's allocator reuses.
    SIM.configure(eager=True)

    def body(comm, device):
        gradient = torch.ones(3 * PIECE_VALUES // 1024, 1024, device=device)
        with SIM.counting() as used:
            exchange_on_device(Exchange(comm, Levels(4)), [gradient])
        return used["peak"]

    (peak,) = on_devices(1, body)
    assert peak < 16 * PIECE_VALUES


def test_unusual_weights_and_a_skipped_step_give_the_result_of_the_cpu():
    def body(comm, device):
        zeros = partial(torch.zeros, device=device)
        weights = [zeros(40, 40, dtype=torch.cfloat), zeros(()), zeros(50, 30).t()]
        model = nn.ParameterList([*weights, zeros(50, 60)[:, ::2].t(), zeros(40, 40).bfloat16()])
        inner = torch.optim.SGD(model.parameters(), 1, foreach=False)
        optimizer = AutoSGD(inner, model=model, comm=comm, settings={0: {"bits": 2}})
        random = torch.Generator().manual_seed(comm.rank)
        for step in range(3):
            optimizer.zero_grad()
            if step == comm.rank == 1:
                optimizer.skip_step()
                continue
            for param in model:
                param.grad = torch.randn(param.shape, dtype=param.dtype, generator=random).to(
                    device
                )
            optimizer.step()
        return [param.detach().cpu() for param in model]

    first, second = on_devices(2, body, hosts="1+1")
    assert all(map(torch.equal, first, second))
    assert_same(first, on_cpu(2, body, hosts="1+1")[0])
