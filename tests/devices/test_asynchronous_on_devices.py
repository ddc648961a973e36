"""Asynchronous workers on devices, whose copies are published while they train."""

from __future__ import annotations

import threading

import torch
from torch.nn import Parameter
from torch.optim import SGD

import localsgd.torch as ours
from localsgd import Quorum
from localsgd.torch.device.side_stream import Outgoing
from support.accelerator import assert_as_on_cpu, assert_same, on_cpu, on_devices, simulated
from support.watchdog import WAIT_S
from support.workers import compute


def step(optimizer, params, rank):
    for param in params:
        param.grad = param.detach() - (1 + rank)
    compute()
    optimizer.step()


@simulated
def test_a_run_on_devices_is_replayed_bit_for_bit_on_the_cpu(mode, tmp_path):
    """With a quorum of one, so that copies are merged, late, or still on their way."""

    def run(comm, device, **folder):
        params = [Parameter(torch.zeros(n, device=device)) for n in (2, 3)]
        inner, options = SGD(params, lr=0.1), {"quorum": Quorum(1), "staleness": 10**6}
        optimizer = ours.DecoupledDiLoCo(inner, 3, 2, comm=comm, **options, **folder)
        found = []
        for _ in range(40):
            step(optimizer, params, comm.rank)
            found.append([param.detach().clone() for param in params])
        optimizer.flush()
        return found, params

    recorded = on_devices(3, lambda comm, device: run(comm, device, log=tmp_path), hosts="2+1")
    replayed = on_cpu(3, lambda comm, device: run(comm, device, replay=tmp_path), hosts="2+1")
    assert_same(recorded, replayed)


def test_training_continues_while_a_copy_is_stuck_and_a_merge_arrives(monkeypatch):
    """Worker 1 applies the merges of worker 0 only when its own copy has left the device."""
    is_stuck, has_merged, is_free = threading.Event(), threading.Event(), threading.Event()
    wait = Outgoing.wait

    def stuck_once(outgoing):
        if not is_stuck.is_set():
            is_stuck.set()
            assert is_free.wait(WAIT_S)
        return wait(outgoing)

    monkeypatch.setattr(Outgoing, "wait", stuck_once)

    def body(comm, device):
        params = [Parameter(torch.zeros(2, device=device))]
        options = {"quorum": Quorum(1), "staleness": 10**6}
        optimizer = ours.DecoupledDiLoCo(SGD(params, lr=0.1), 2, 1, comm=comm, **options)
        averager = optimizer.averager
        step(optimizer, params, comm.rank)
        if comm.rank == 0:
            assert is_stuck.wait(WAIT_S)
            while not averager.rounds:
                step(optimizer, params, comm.rank)
            has_merged.set()
        else:
            while not has_merged.is_set():
                step(optimizer, params, comm.rank)
            step(optimizer, params, comm.rank)
            assert averager.rounds == 0
            is_free.set()
            while not averager.rounds:
                step(optimizer, params, comm.rank)
        optimizer.flush()
        return params

    assert_same(*on_devices(2, body))


def test_a_flush_merges_a_copy_that_is_still_on_its_way(monkeypatch):
    """Only a flush that does not wait for it could depend on how long it takes."""
    wait = Outgoing.wait
    monkeypatch.setattr(Outgoing, "wait", lambda it: threading.Event().wait(0.2) or wait(it))

    def body(comm, device):
        params = [Parameter(torch.zeros(2, device=device))]
        options = {"quorum": Quorum(2), "on_time": True}
        optimizer = ours.DecoupledDiLoCo(SGD(params, lr=0.1), 2, 1, comm=comm, **options)
        for _ in range(2):
            step(optimizer, params, comm.rank)
        optimizer.flush()
        return params

    assert_as_on_cpu(2, body)
