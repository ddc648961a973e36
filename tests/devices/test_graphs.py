"""Captures of CUDA graphs during training, and their replays."""

import gc
import time
from concurrent.futures import ThreadPoolExecutor
from functools import partial

import numpy as np
import pytest
import torch
from torch.optim import SGD

import localsgd.torch as ours
from localsgd.torch.device import pin
from localsgd.torch.device.side_stream import using
from support.accelerator import device_of, on_two_processes, simulated
from support.busy_training import Exact, assert_same_bits, batches_for, train, weights_of
from support.graphs import captured, capturing


@simulated
@pytest.mark.parametrize(("mode", "allows_others"), [("global", False), ("thread_local", True)])
def test_the_simulated_device_refuses_waits_during_a_capture(mode, allows_others):
    stream = torch.Stream(device_of(0))
    refused = partial(pytest.raises, RuntimeError, match="not permitted")
    with refused(), capturing(stream, mode):
        torch.accelerator.synchronize()

    def wait_in_another_thread():
        with capturing(stream, mode), ThreadPoolExecutor() as thread:
            thread.submit(torch.accelerator.synchronize).result()

    if allows_others:
        wait_in_another_thread()
    else:
        with refused():
            wait_in_another_thread()


@pytest.mark.ci
def test_memory_that_is_freed_during_a_capture_stays_pinned_until_its_end():
    def body(comm, device):
        memory = np.zeros(1 << 16, np.uint8)
        cycle = [memory[:]]
        cycle.append(cycle)
        pin(cycle[0], device)
        is_pinned = torch.from_numpy(memory).is_pinned
        counter = torch.zeros(1, device=device)
        # Until its first pinned tensor, torch does not ask the simulated device.
        torch.empty(1, pin_memory=True)
        assert is_pinned()
        with capturing(torch.Stream(device)):
            del cycle
            gc.collect()
            counter += 1
        assert not is_pinned()

    on_two_processes(body)


@pytest.mark.ci
def test_a_capture_may_begin_during_a_round_in_the_background():
    def trained(comm, device, *, captures):
        model = Exact().to(device)
        optimizer = ours.StreamingDiLoCo(SGD(model.parameters(), lr=0.25), 4, fragments=1, delay=3)
        batches, counter = batches_for(model, comm.rank), torch.zeros(1, device=device)
        train(model, optimizer, batches, range(7))
        # The round of step 8 ends when rank 1 has come, and rank 0 would then be capturing.
        time.sleep(0.2 * (captures and comm.rank == 1))
        train(model, optimizer, batches, [7])
        if captures and comm.rank == 0:
            with capturing(torch.Stream(device)):
                counter += 1
                time.sleep(0.5)
        train(model, optimizer, batches, range(8, 12))
        optimizer.flush()
        return weights_of(model)

    def body(comm, device):
        assert_same_bits(trained(comm, device, captures=True), trained(comm, "cpu", captures=False))

    on_two_processes(body)


@pytest.mark.parametrize(
    "method",
    [partial(ours.AutoSGD, settings={}), partial(ours.LocalSGD, period=4, warmup_steps=6)],
    ids=["AutoSGD", "LocalSGD"],
)
def test_replayed_passes_train_like_ordinary_ones(method):
    def trained(comm, device, *, replays):
        model = Exact().to(device)
        optimizer = method(SGD(model.parameters(), lr=0.25), model=model)
        batches = batches_for(model, comm.rank)
        targets = [target.clone() for target in batches[0]]

        def passes():
            model.zero_grad(set_to_none=False)
            model(targets).backward()

        train(model, optimizer, batches, range(2))
        replay = captured(passes) if replays else passes
        for step in range(2, 14):
            torch._foreach_copy_(targets, batches[step % 3])
            # A shorter batch would run without the graph.
            passes() if step == 4 else replay()
            optimizer.step()
        return weights_of(model)

    def body(comm, device):
        with using(torch.Stream(device)):
            found = trained(comm, device, replays=True)
        assert_same_bits(found, trained(comm, "cpu", replays=False))

    on_two_processes(body)


def test_an_averager_changes_the_weights_of_a_replayed_step():
    def trained(comm, device, *, replays):
        model = Exact().to(device)
        optimizer = SGD(model.parameters(), lr=0.25, momentum=0.5)
        averager, batches = ours.PeriodicModelAverager(4), batches_for(model, comm.rank)

        def step():
            optimizer.zero_grad(set_to_none=False)
            model(batches[0]).backward()
            optimizer.step()

        step()
        replay = captured(step) if replays else step
        for _ in range(10):
            replay()
            averager.average_parameters(model.parameters())
        return weights_of(model)

    def body(comm, device):
        with using(torch.Stream(device)):
            found = trained(comm, device, replays=True)
        assert_same_bits(found, trained(comm, "cpu", replays=False))

    on_two_processes(body)
