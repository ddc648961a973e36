"""A device encodes and decodes gradients in 4 and 2 bits, and only messages reach the host."""

import time
from functools import partial

import numpy as np
import pytest
import torch
from torch import nn

from localsgd.comm.codecs.levels import Levels
from localsgd.core.options.gradient_exchange import Exchange
from localsgd.core.options.gradient_pieces import PIECE_VALUES, message_bytes
from localsgd.torch import AutoSGD, Survival
from localsgd.torch.device.forms import array_on
from localsgd.torch.gradients.device_codec import prepare_kernels
from localsgd.torch.gradients.on_device import follow_codec, start_on_device
from support.accelerator import (
    SIM,
    assert_same,
    device_of,
    on_connected_devices,
    on_cpu,
    on_devices,
)
from support.rounded_gradients import assert_formula, gradient_of, mean_by_hand
from support.watchdog import WAIT_S

pytestmark = pytest.mark.ci
# Ranks that are threads cannot share the thread that autograd has for a device.
three_devices = pytest.mark.skipif(torch.accelerator.device_count() < 3, reason="needs 3 devices")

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
            # The device has not yet run these kernels when the exchange starts.
            on_device = [grad.to(device) * 1 for grad in on_host]
            # Only a real GPU gets them.
            prepare_kernels(Levels(bits), [nn.Parameter(on_device[0])])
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


@three_devices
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


def test_a_large_matrix_needs_the_memory_of_one_piece():
    if SIM:
        # Otherwise queued kernels keep their tensors, which a GPU's allocator reuses.
        SIM.configure(eager=True)

    def body(comm, device):
        gradient = torch.ones(3 * PIECE_VALUES // 1024, 1024, device=device)
        torch.accelerator.reset_peak_memory_stats()
        before = torch.accelerator.memory_allocated()
        exchange_on_device(Exchange(comm, Levels(4)), [gradient])
        return torch.accelerator.max_memory_allocated() - before

    (peak,) = on_devices(1, body)
    # Before a sum, CUDA also makes a copy in float64.
    assert 0 < peak < (16 if SIM else 24) * PIECE_VALUES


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


@three_devices
def test_workers_stay_equal_while_one_of_a_host_is_lost_and_replaced():
    def body(comm, device):
        first_rank = -1 if comm.joining else comm.rank
        device = device_of(1) if comm.joining else device
        model = nn.ParameterList([torch.zeros(40, 37, device=device)])
        inner = torch.optim.SGD(model.parameters(), 0.1)
        optimizer = AutoSGD(inner, model=model, comm=comm, settings={0: {"bits": 4}})
        survival = Survival(optimizer)
        deadline_s = time.monotonic() + WAIT_S
        is_replaced = False
        while not is_replaced:
            assert time.monotonic() < deadline_s
            if (first_rank, optimizer.steps) == (1, 2):
                raise KeyError
            is_replaced = optimizer.steps > 2 and comm.size == 3
            optimizer.zero_grad()
            (model[0] * torch.tensor(gradient_of(comm.rank)).to(device)).sum().backward()
            optimizer.step()
        wanted = mean_by_hand([*map(gradient_of, range(3))], comm.topology.hosts, 4)
        assert_formula(model[0].grad.cpu().numpy(), wanted)
        return survival.joined, model[0].detach().cpu()

    results = on_devices(3, body, hosts="2+1", fault_tolerant=True, respawn=True)
    assert [joined for joined, _ in results] == [False, False, True]
    assert all(weights.equal(results[0][1]) for _, weights in results)
