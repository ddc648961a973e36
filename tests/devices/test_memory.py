"""The memory that trainings pin on the host, and what they take of their device."""

import gc
from functools import partial
from tempfile import TemporaryDirectory

import numpy as np
import pytest
import torch
from torch.optim import SGD

import localsgd.torch as ours
from localsgd import StreamingAverager
from localsgd.torch.device import Download, pin, upload
from localsgd.torch.device.pinning import is_pinned
from localsgd.torch.model import place_of
from support.accelerator import (
    SIM,
    assert_as_on_cpu,
    device_of,
    needs_cuda,
    on_devices,
    on_two_processes,
    simulated,
)
from support.busy_training import Exact, assert_same_bits, batches_for, train, weights_of
from support.forked import run_job
from support.wrapped_jobs import PROGRAMS


@pytest.mark.parametrize("hosts", ["1+1", "2"], ids=["private memory", "shared memory"])
def test_only_the_arenas_of_models_that_are_trained_in_turn_are_pinned(hosts):
    def trained(rank, device, shapes):
        model = Exact(shapes).to(device)
        optimizer = ours.DiLoCo(SGD(model.parameters(), lr=0.25), 2, model=model, warmup_steps=1)
        train(model, optimizer, batches_for(model, rank), range(4))
        assert place_of(model.weights[0]).host.is_pinned() == (device != "cpu")
        # A small arena shares its pages with other objects.
        others = [torch.from_numpy(np.ones(size, np.uint8)) for size in range(1100, 30000, 130)]
        assert not any(other.is_pinned() for other in others)
        return weights_of(model)

    def body(comm, device):
        for shapes in ([(20, 20), (7,)], [(20, 20), (9,)], [(300, 1100)], [(300, 1101)]):
            assert_same_bits(trained(comm.rank, device, shapes), trained(comm.rank, "cpu", shapes))
            gc.collect()

    on_two_processes(body, hosts)


def test_a_state_is_loaded_into_a_buffer_only_after_its_upload():
    def body(comm, device):
        model = Exact([(40, 40)]).to(device)
        averager = StreamingAverager(2, 1, comm, delay=1)
        optimizer = ours.PostLocalSGDOptimizer(SGD(model.parameters(), lr=0.25), averager)
        batches = batches_for(model, comm.rank)
        train(model, optimizer, batches, range(2))
        with_running_round = averager.state_dict()
        train(model, optimizer, batches, range(2, 5))
        averager.load_state_dict(with_running_round)
        return weights_of(model)

    assert_as_on_cpu(2, body)


@pytest.mark.skipif(torch.accelerator.device_count() < 4, reason="needs 4 devices")
def test_fragments_on_different_devices_can_share_a_buffer():
    def body(comm, device):
        other = device if device.type == "cpu" else torch.device(device.type, device.index + 2)
        params = [torch.nn.Parameter(torch.zeros(400, device=place)) for place in (device, other)]
        settings = {0: {"period": 2, "fragments": 2, "delay": 1, "bits": 8}}
        model = torch.nn.ParameterList(params)
        optimizer = ours.AutoSGD(SGD(params, lr=0.25), model=model, comm=comm, settings=settings)
        for _ in range(8):
            for number, param in enumerate(params):
                param.grad = torch.full_like(param, 1 + number + 2 * comm.rank)
            optimizer.step()
        optimizer.flush()
        return [param.detach().cpu() for param in params]

    assert_as_on_cpu(2, body, hosts="1+1")


@simulated
def test_the_buffers_of_fragments_are_unpinned_when_a_training_ends():
    def pinned_bytes():
        gc.collect()
        torch.accelerator.synchronize(device_of(0))
        return SIM.counters()["pinned"]

    def body(comm, device):
        model = Exact([(40, 40)] * 2).to(device)
        optimizer = ours.StreamingDiLoCo(SGD(model.parameters(), lr=0.25), 2, 2, comm=comm)
        train(model, optimizer, batches_for(model, comm.rank), range(4))
        optimizer.flush()
        streams = optimizer.averager.rule.streams
        return [torch.from_numpy(stream.fragment.parts[0].flat).is_pinned() for stream in streams]

    before = pinned_bytes()
    assert on_devices(1, body) == [[True, True]]
    assert pinned_bytes() == before


@simulated
def test_only_copies_within_one_pinned_block_are_direct():
    device = device_of(0)
    memory = np.arange(5 << 12, dtype=np.int32)
    blocks = [memory[: 1 << 12], memory[3 << 12 :]]
    for block in blocks:
        pin(block, device)
    host = torch.from_numpy(memory)
    gap = slice(1 << 12, 3 << 12)
    parts = [host[: gap.start], host[gap.stop :], host[gap], host[: gap.start + 1], host]
    assert [is_pinned(part) for part in parts] == [True, True, False, False, False]
    on_device = torch.empty_like(host, device=device)
    upload([(on_device, host)])
    Download([(on_device + 1, host)]).wait()
    assert memory.tolist() == list(range(1, memory.size + 1))


def test_a_refusal_to_pin_leaves_no_error_behind():
    device, memory = device_of(0), np.zeros(1 << 20, np.uint8)
    overlapping = [memory[:], memory[8192:]]
    for buffer in overlapping:
        pin(buffer, device)
    assert torch.ones(5, device=device).sum().item() == 5


@needs_cuda
def test_forked_loaders_and_trainings_on_the_cpu_leave_the_gpu_alone(tmp_path):
    run_job([PROGRAMS / "forked_loaders.py"], "1+1", cwd=tmp_path)


@pytest.mark.parametrize(
    "method",
    [partial(ours.DiLoCo, period=2), partial(ours.AutoSGD, settings={})],
    ids=["DiLoCo", "AutoSGD"],
)
def test_means_and_a_checkpoint_need_no_second_copy_of_the_model_on_the_device(method):
    def peak_bytes(comm, device, *, is_wrapped):
        gc.collect()
        model = Exact([(128, 128)] * 16).to(device)
        batches = batches_for(model, comm.rank)
        optimizer = SGD(model.parameters(), lr=0.25, foreach=False)
        torch.accelerator.reset_peak_memory_stats()
        before = torch.accelerator.memory_allocated()
        if is_wrapped:
            optimizer = method(optimizer, model=model)
        train(model, optimizer, batches, range(3))
        if is_wrapped:
            optimizer.flush()
            parts = {"model": model, "optimizer": optimizer}
            with TemporaryDirectory() as own:
                folder = comm.collect(own)[0]
                with ours.Checkpoints(folder, parts, when=ours.every(3)) as saves:
                    saves.after(3)
                comm.barrier()
        return torch.accelerator.max_memory_allocated() - before

    def body(comm, device):
        plain = peak_bytes(comm, device, is_wrapped=False)
        return (peak_bytes(comm, device, is_wrapped=True) - plain) / (16 * 128 * 128 * 4)

    assert max(on_two_processes(body)) < 0.25
