"""The background of compressed gradients, on a GPU that is not the first, lags, or fails."""

import threading
from collections import Counter
from types import SimpleNamespace

import pytest
import torch
import torch.distributed as dist
from torch import nn
from torch.utils._python_dispatch import TorchDispatchMode

from localsgd.comm.codecs.levels import Levels
from localsgd.comm.waiting import Background
from localsgd.core.options.gradient_exchange import Exchange
from localsgd.torch import AutoSGD, PostLocalSGDState
from localsgd.torch.device import link_for
from localsgd.torch.gradients import levels, on_device
from localsgd.tuning.setting import Setting
from localsgd.wrap.gradients import Route
from support.accelerator import (
    KIND,
    assert_as_on_cpu,
    on_connected_devices,
    on_devices,
    simulated,
)
from support.rounded_gradients import gradient_of
from support.watchdog import WAIT_S

pytestmark = [pytest.mark.ci, simulated]


def route_of(comm, bits):
    return Route(lambda: dist.group.WORLD, comm, Setting(bits=bits).gradient_codec)


def start_bucket(route, device):
    weight = torch.ones(40, 40, device=device)
    return route.start(SimpleNamespace(buffer=weight.flatten, parameters=lambda: [weight]))


@pytest.mark.parametrize("bits", [8, 4])
def test_the_thread_that_frees_events_keeps_the_device_of_its_rank(bits):
    def body(comm, device):
        start_bucket(route := route_of(comm, bits), device)
        route.finish()
        current = []
        comm.start(lambda _: current.append(torch.accelerator.current_device_index())).wait()
        return current

    assert on_devices(2, body, hosts="1+1") == [[0], [1]]


def test_a_bucket_is_decoded_while_the_device_computes_the_next(monkeypatch):
    calls = []
    monkeypatch.setattr(on_device._DevicePiece, "write", lambda *_: calls.append("encode"))
    monkeypatch.setattr(on_device._DevicePiece, "read", lambda *_: calls.append("decode"))

    def body(comm, device):
        exchange = Exchange(comm, Levels(4))
        all_queued = threading.Event()
        comm.start(lambda _: all_queued.wait(WAIT_S))
        for _ in range(4):
            on_device.start_on_device(exchange, [torch.ones(40, 40, device=device)], None, ())
        all_queued.set()
        exchange.wait()

    on_devices(1, body)
    assert calls == ["encode", "decode"] * 4


@pytest.mark.parametrize("bits", [8, 4])
def test_every_bucket_ends_with_the_error_of_a_failed_device(bits, monkeypatch):
    def fail(*_):
        raise RuntimeError("an illegal memory access")

    def body(comm, device):
        route = route_of(comm, bits)
        has_failed = threading.Event()
        comm.start(lambda _: has_failed.wait(WAIT_S))
        futures = [start_bucket(route, device) for _ in range(3)]
        with monkeypatch.context() as patch:
            patch.setattr(torch.accelerator, "current_stream", fail)
            has_failed.set()
            comm.start(lambda _: None).wait()
        assert all(future.done() for future in futures)
        for wait in (*(future.wait for future in futures), route.finish):
            with pytest.raises(RuntimeError, match="illegal memory access"):
                wait()

    on_devices(1, body)


def test_the_codec_has_priority_over_the_backward_pass(monkeypatch):
    monkeypatch.setattr(torch, "Stream", lambda device, priority=0: priority)
    assert on_device._codec_stream.__wrapped__(torch.device(KIND, 0)) < 0


def test_a_device_without_float64_leaves_encoding_to_its_host(monkeypatch):
    module = vars(torch.get_device_module(KIND))
    monkeypatch.setitem(module, "get_device_properties", lambda _: SimpleNamespace(has_fp64=False))
    monkeypatch.delattr(levels, "encode")

    def body(comm, device):
        shapes = (40, 37), (11,), (40, 37), (9,)
        gradients = [torch.tensor(gradient_of(comm.rank, shape)).to(device) for shape in shapes]
        gradients += [grad.bfloat16() for grad in gradients]
        route_of(comm, 2).average(gradients)
        return [grad.cpu() for grad in gradients]

    assert_as_on_cpu(2, body, hosts="1+1")


def test_the_mean_of_many_tensors_takes_the_operations_of_one():
    class Counting(TorchDispatchMode):
        def __torch_dispatch__(self, function, types, arguments=(), options=None):
            self.counts[str(function)] += not function.is_view
            return function(*arguments, **(options or {}))

    def body(comm, device):
        counts = []
        for length in (400, 4):
            tensors = torch.ones(400, device=device).split(length)
            link = link_for(comm, tensors)
            with Counting() as mode:
                mode.counts = Counter()
                link.average(tensors, [1.0, 1.0])
            counts.append(mode.counts)
        assert counts[0] == counts[1]

    on_connected_devices(2, body)


@pytest.mark.parametrize("way", ["AutoSGD", "hook of DDP"])
def test_hooks_run_in_the_only_thread_that_may_call_mpi(way, monkeypatch):
    monkeypatch.setattr(Background, "has_thread", False)

    def body(comm, device):
        model = nn.Linear(40, 40).to(device)
        if way == "AutoSGD":
            inner = torch.optim.SGD(model.parameters(), 0.1)
            _kept = AutoSGD(inner, model=model, comm=comm, settings={0: {"bits": 4}})
        else:
            PostLocalSGDState(comm, None, 1)
        threads = []
        model.weight.register_hook(lambda _: threads.append(threading.get_ident()))
        model(torch.ones(40, device=device)).sum().backward()
        assert threads == [threading.get_ident()]

    on_devices(2, body, hosts="1+1")
