"""The memory that trainings pin on the host, and what they take of their device."""

import gc
from functools import partial
from tempfile import TemporaryDirectory

import numpy as np
import pytest
import torch
from torch.optim import SGD

import localsgd.torch as ours
from localsgd.torch.device import pin
from localsgd.torch.model import place_of
from support.accelerator import device_of, needs_cuda, on_two_processes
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
