"""Trainings whose device lags behind the host, on the default stream and on the program's own."""

from functools import partial

import pytest
import torch
import torch.distributed as dist
from torch import nn
from torch.nn.parallel import DistributedDataParallel
from torch.optim import SGD

import localsgd.torch as ours
from localsgd.comm import Topology
from localsgd.torch.device import Link, connections, link_for
from localsgd.torch.device.side_stream import aside, using
from support.accelerator import BACKEND, SIM, device_of, needs_cuda, on_two_processes
from support.busy_training import (
    Exact,
    assert_same_bits,
    average_by_hand,
    batches_for,
    keep_busy,
    train,
    weights_of,
)
from support.torch_ranks import run_ranks

# On a GPU, the first is larger than a pinned piece.
SHAPES = ((20 if SIM else 1100, 2048), (300, 70), (513,))
SETTINGS = {
    2: {"bits": 8},
    4: {"bits": 4},
    6: {"period": 4, "bits": 4, "fragments": 2, "delay": 1},
    14: {},
}
METHODS = {
    "LocalSGD": partial(ours.LocalSGD, period=3, state="mean", warmup_steps=2),
    "DiLoCo": partial(ours.DiLoCo, period=3),
    "StreamingDiLoCo": partial(ours.StreamingDiLoCo, period=4, fragments=2, delay=1),
    "AutoSGD": partial(ours.AutoSGD, settings=SETTINGS),
}


def trained(method, rank, device):
    model = Exact(SHAPES)
    model.weights.append(torch.ones(200, 130, dtype=torch.bfloat16))
    optimizer = method(SGD(model.to(device).parameters(), lr=0.25, momentum=0.5), model=model)
    train(model, optimizer, batches_for(model, rank), range(16))
    optimizer.flush()
    return weights_of(model)


@pytest.mark.parametrize("name", METHODS)
def test_a_busy_stream_gives_the_bits_of_the_cpu(name):
    def body(comm, device):
        wanted = trained(METHODS[name], comm.rank, "cpu")
        assert_same_bits(trained(METHODS[name], comm.rank, device), wanted)
        with using(torch.Stream(device)):
            assert_same_bits(trained(METHODS[name], comm.rank, device), wanted)

    on_two_processes(body)


@needs_cuda
def test_the_hook_of_ddp_averages_on_the_programs_own_stream():
    def with_hook(rank, device):
        model = Exact().to(device)
        wrapper = DistributedDataParallel(model)
        wrapper.register_comm_hook(ours.PostLocalSGDState(None, None, 4), ours.post_localSGD_hook)
        averager = ours.PeriodicModelAverager(3, warmup_steps=4)
        optimizer = ours.PostLocalSGDOptimizer(SGD(model.parameters(), lr=0.25), averager)
        train(wrapper, optimizer, batches_for(model, rank), range(10))
        return weights_of(model)

    def body(comm, device):
        with using(torch.Stream(device)):
            found = with_hook(comm.rank, device)
        assert_same_bits(found, with_hook(comm.rank, "cpu"))

    on_two_processes(body)


class TwoTowers(Exact):
    """Computes its last weight's loss on a second stream, with the waits that torch asks for."""

    def __init__(self, device):
        super().__init__()
        self.to(device)
        self.side = torch.Stream(device)

    def forward(self, targets):
        first = sum(map(self.distance, self.weights[:-1], targets))
        main = torch.accelerator.current_stream()
        self.side.wait_stream(main)
        with using(self.side):
            second = self.distance(self.weights[-1], targets[-1])
            if second.requires_grad:
                second.register_hook(lambda gradient: keep_busy(gradient.device, 30))
        main.wait_stream(self.side)
        second.record_stream(main)
        return first + second


@pytest.mark.ci
@pytest.mark.parametrize("setting", [{}, {"bits": 8}, {"bits": 2}])
def test_gradients_of_a_second_stream_are_sent_when_they_are_complete(setting):
    def body(comm, device):
        found = []
        for model in (TwoTowers(device), Exact().to(device)):
            inner = SGD(model.parameters(), lr=0.25)
            optimizer = ours.AutoSGD(inner, model=model, settings={0: setting})
            train(model, optimizer, batches_for(model, comm.rank), range(4))
            found.append(weights_of(model))
        assert_same_bits(*found)

    on_two_processes(body)


def too_much(device):
    if SIM:
        raise torch.OutOfMemoryError("sim: out of memory")
    torch.empty(1 << 48, dtype=torch.uint8, device=device)


@pytest.mark.parametrize("where", ["forward", "backward"])
def test_a_rank_that_runs_out_of_memory_can_skip_its_step(where):
    def body(comm, device):
        model = Exact([(4,)]).to(device)
        nn.init.zeros_(model.weights[0])
        optimizer = ours.AutoSGD(SGD(model.parameters(), lr=0.5), model=model, settings={})
        for step in range(3):
            optimizer.zero_grad()
            try:
                loss = model([torch.full((4,), 8.0 * comm.rank, device=device)])
                if (step, comm.rank) == (1, 1) and where == "forward":
                    too_much(device)
                elif (step, comm.rank) == (1, 1):
                    loss.register_hook(lambda _: too_much(device))
                loss.backward()
            except torch.OutOfMemoryError:
                optimizer.skip_step()
            else:
                optimizer.step()
        return model.weights[0][0].item()

    # The targets are 4, 0 and 4.
    assert on_two_processes(body) == [2.5, 2.5]


@needs_cuda
@pytest.mark.parametrize(
    ("method", "synchronous"),
    [(partial(ours.AutoSGD, settings={}), True), (partial(ours.LocalSGD, period=4), False)],
    ids=["AutoSGD", "LocalSGD"],
)
def test_an_lstm_in_float16_with_an_overflow_on_one_rank_trains_as_by_hand(method, synchronous):
    """cuDNN keeps its weights in one buffer, and fused AdamW skips a step on the GPU."""

    def result(rank, device, *, by_hand):
        torch.manual_seed(0)
        model = nn.LSTM(32, 32).to(device)
        inputs = torch.randn(5, 8, 32, generator=torch.Generator().manual_seed(rank)).to(device)
        inner = torch.optim.AdamW(model.parameters(), lr=0.001, eps=1e-4, fused=True)
        optimizer = inner if by_hand else method(inner, model=model)
        scaler = torch.amp.GradScaler(device.type, init_scale=256)
        for step in range(1, 13):
            optimizer.zero_grad()
            with torch.autocast(device.type, torch.float16):
                loss = (model(inputs)[0].float() - inputs).square().mean()
            scaler.scale(loss * (1e12 if rank and step in (1, 8) else 1)).backward()
            if by_hand and synchronous:
                average_by_hand(param.grad for param in model.parameters())
            scaler.step(optimizer)
            scaler.update()
            if by_hand and step % 4 == 0:
                average_by_hand(model.parameters())
        return weights_of(model), scaler.get_scale()

    def body(comm, device):
        found = result(comm.rank, device, by_hand=False)
        # A fifth of a step; a mean that is rounded otherwise changes values in float16.
        torch.testing.assert_close(
            found, result(comm.rank, device, by_hand=True), rtol=0, atol=2e-4
        )

    on_two_processes(body)


@needs_cuda
@pytest.mark.parametrize(
    "method",
    [
        partial(ours.LocalSGD, period=8),
        partial(ours.AutoSGD, settings={0: {"period": 8, "bits": 4, "fragments": 1, "delay": 1}}),
    ],
    ids=["LocalSGD", "AutoSGD"],
)
def test_a_local_step_returns_while_the_gpu_is_busy(method):
    def body(comm, device):
        model = Exact().to(device)
        optimizer = method(torch.optim.AdamW(model.parameters(), fused=True), model=model)
        batches = batches_for(model, comm.rank)
        train(model, optimizer, batches, range(26))
        torch.cuda.synchronize()
        keep_busy(device, 1000)
        event = torch.cuda.current_stream().record_event()
        train(model, optimizer, batches, range(2))
        has_waited = event.query()
        optimizer.flush()
        return has_waited

    assert on_two_processes(body) == [False, False]


def test_the_backend_of_one_rank_passes_its_trial_and_follows_a_busy_stream():
    """This is all of NCCL that a single GPU can run."""

    def body(rank):
        device = device_of(rank)
        link = Link(None, 0, Topology.of([range(1)]))
        trial = connections._Trial(link, BACKEND, device)
        trial.start(dist.HashStore())
        trial.ended.wait()
        assert trial.outcome == ""
        values = [torch.zeros(count, device=device) for count in (70_001, 3)]
        keep_busy(device, 50)
        torch._foreach_add_(values, 3)
        with aside(device) as side:
            link.average(values, [1.0], step=lambda part, mean: mean * 2)
        torch.accelerator.current_stream().wait_stream(side)
        found = torch.cat(values).unique().tolist()
        link.group.shutdown()
        return found

    assert run_ranks(1, body) == [[6]]


@needs_cuda
@pytest.mark.parametrize(
    "method",
    [METHODS["LocalSGD"], partial(ours.DiLoCo, period=3, outer_on_device=True)],
    ids=["LocalSGD", "DiLoCo"],
)
def test_means_on_one_gpu_have_the_bits_of_the_cpu_with_gloo_in_place_of_nccl(method):
    def body(comm, device):
        carrier = dist.new_group(backend="gloo")
        with pytest.MonkeyPatch.context() as patch:
            patch.setenv("LOCALSGD_DEVICE_BACKEND", "gloo")
            patch.setattr(connections, "_is_shared", lambda *_: False)
            patch.setattr(connections, "device_group", lambda *_: carrier)
            assert link_for(comm, [torch.zeros(1, device=device)]) is not None
            assert_same_bits(trained(method, comm.rank, device), trained(method, comm.rank, "cpu"))

    on_two_processes(body)
