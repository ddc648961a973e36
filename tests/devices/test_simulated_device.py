"""The simulated device computes as the CPU does, and punishes every missing wait."""

from __future__ import annotations

import signal
import sys
import threading
import time
from copy import deepcopy

import pytest
import torch
import torch.distributed as dist
from torch import nn

from support.accelerator import BACKEND, KIND, SIM, assert_as_on_cpu, device_of, simulated
from support.torch_ranks import run_ranks
from support.watchdog import run_program

pytestmark = simulated


def pinned(*values):
    return torch.tensor(values).pin_memory()


def test_training_has_the_bits_of_the_cpu(mode):
    torch.manual_seed(0)
    layers = nn.Conv1d(2, 3, 2), nn.BatchNorm1d(3), nn.GELU(), nn.LayerNorm(3), nn.Linear(3, 1)
    first, inputs = nn.Sequential(*layers), torch.randn(5, 2, 4)

    def body(comm, device):
        model = deepcopy(first).to(device)
        optimizer = torch.optim.AdamW(model.parameters(), foreach=False)
        for _ in range(3):
            optimizer.zero_grad()
            model(inputs.to(device)).square().mean().backward()
            optimizer.step()
        return model.state_dict()

    assert_as_on_cpu(1, body)


def test_moving_a_model_keeps_its_parameters():
    model = nn.Linear(1, 1)
    weight = model.weight
    assert model.to(KIND).weight is weight and weight.device.type == KIND


def test_the_host_cannot_read_its_memory(tmp_path):
    program = (
        f"import sys; sys.path[:0] = {sys.path!r}\n"
        "import ctypes, resource, support.accelerator, torch\n"
        "resource.setrlimit(resource.RLIMIT_CORE, (0, 0))\n"
        "ctypes.string_at(torch.ones(4, device='sim').data_ptr(), 4)"
    )
    ended = run_program([sys.executable, "-c", program], cwd=tmp_path)
    assert ended.returncode in (-signal.SIGSEGV, -signal.SIGBUS)


def test_tensors_of_two_devices_cannot_be_mixed():
    for other in ("cpu", f"{KIND}:1"):
        with pytest.raises(RuntimeError, match="on (one|the same) device"):
            torch.ones(2, device=KIND) + torch.ones(2, device=other)


def test_a_copy_to_pinned_memory_arrives_only_at_the_wait():
    host = pinned(0.0)
    host.copy_(torch.ones(1, device=KIND), non_blocking=True)
    assert host.item() == 0
    torch.accelerator.synchronize()
    assert host.item() == 1


@pytest.mark.parametrize(
    ("settings", "found"), [({}, 1), ({"pageable": "late"}, 0), ({"eager": True}, 1)]
)
def test_a_copy_to_pageable_memory_may_be_late(settings, found):
    SIM.configure(**settings)
    assert torch.zeros(1).copy_(torch.ones(1, device=KIND), non_blocking=True).item() == found


def test_a_source_that_changes_before_its_copy_is_a_race(racing):
    host = pinned(1.0)
    there = host.to(KIND, non_blocking=True)
    host.fill_(2.0)
    assert there.item() == 2


@pytest.mark.parametrize("waits", [False, True])
def test_a_stream_sees_the_results_of_another_only_if_it_waits(waits):
    side, ones = torch.Stream(KIND), torch.ones(1, device=KIND)
    if waits:
        side.wait_stream(torch.accelerator.current_stream())
    with side:
        assert (ones.item() == 1) if waits else ones.isnan().item()


@pytest.mark.parametrize("recorded", [False, True])
def test_freed_memory_is_overwritten_unless_its_other_stream_is_recorded(recorded):
    side, ones = torch.Stream(KIND), torch.ones(1, device=KIND)
    side.wait_stream(torch.accelerator.current_stream())
    with side:
        twos = ones + 1
    if recorded:
        ones.record_stream(side)
    del ones
    torch.accelerator.current_stream().synchronize()
    with side:
        assert (twos.item() == 2) if recorded else twos.isnan().item()


def test_counters_are_those_of_a_device_and_waits_those_of_a_thread():
    with SIM.counting() as used:
        there = torch.ones(4).to(KIND)
        with torch.Stream(KIND):
            pinned(0.0, 0.0).copy_(there[:2], non_blocking=True)
        torch.ones(100, device=f"{KIND}:1").cpu()
        thread = threading.Thread(target=torch.accelerator.synchronize)
        thread.start()
        thread.join()
    wanted = {"to_device": 16, "to_host": 8, "pageable": 16, "aside": 8, "copies": 2, "peak": 16}
    assert {name: used[name] for name in wanted} == wanted
    # The first copy and the thread on this device; the first and the last copy in this thread.
    assert (used["syncs"], used["waits"]) == (2, 2)


def test_a_collective_takes_only_tensors_of_the_device_and_must_be_waited_for():
    def body(rank):
        group = dist.new_group(backend=BACKEND)
        values = torch.full((1,), 1.0 + rank, device=device_of(rank))
        work = dist.all_reduce(values, group=group, async_op=True)
        early = values.item()
        work.wait()
        with pytest.raises(RuntimeError, match="(?i)no backend type associated with device type"):
            dist.all_reduce(torch.ones(1), group=group)
        return early, values.item()

    assert run_ranks(2, body) == [(1, 3), (2, 3)]


def test_only_the_device_waits_for_a_collective_and_its_events_show_how_long():
    """Rank 1 joins only after rank 0 has returned from its call."""

    def body(rank):
        SIM.configure(link_bytes_per_s=20)
        group = dist.new_group(backend=BACKEND)
        values = torch.full((1,), 1.0 + rank, device=device_of(rank))
        begin, end = (torch.Event(values.device, enable_timing=True) for _ in range(2))
        if rank == 1:
            dist.barrier()
        begin.record(torch.accelerator.current_stream())
        dist.all_reduce(values, group=group)
        end.record(torch.accelerator.current_stream())
        if rank == 0:
            dist.barrier()
        end.synchronize()
        # Later tests run in the same processes.
        SIM.configure()
        return values.item(), begin.elapsed_time(end) >= 200

    assert run_ranks(2, body) == [(3, True)] * 2


@pytest.mark.parametrize("waits_elsewhere", [False, True])
def test_a_collective_that_needs_the_gil_ends_while_a_thread_polls(waits_elsewhere):
    """The threads of gloo take the GIL for their tensors, and ``query`` is called with it."""
    future, stream = torch.futures.Future(), torch.accelerator.current_stream()
    work = torch._C._distributed_c10d._create_work_from_future(future)
    torch.ops.sim.await_work(torch.empty(1, device=KIND), work.boxed(), 0.0)
    event = stream.record_event()
    threading.Timer(1, future.set_result, [[]]).start()
    if waits_elsewhere:
        threading.Thread(target=torch.ops.sim.peek, args=[torch.empty(1, device=KIND)]).start()
        time.sleep(0.5)
    while not event.query():
        pass
    assert future.done()


def test_a_copy_of_partly_pinned_memory_is_an_error():
    host = torch.zeros(100, dtype=torch.uint8)
    assert SIM.pin(host.data_ptr(), 99) == 0
    try:
        host[:99].to(KIND)
        with pytest.raises(RuntimeError, match="past the end of pinned memory"):
            host.to(KIND)
    finally:
        SIM.unpin(host.data_ptr())


def test_a_refusal_to_pin_memory_is_the_error_of_the_next_kernel():
    SIM.configure(registers="refuses")
    assert torch.get_device_module(KIND).cudart().cudaHostRegister(4096, 1, 0) != 0
    with pytest.raises(RuntimeError, match="an earlier call has failed"):
        torch.ones(1, device=KIND)
    assert torch.ones(1, device=KIND).item() == 1
