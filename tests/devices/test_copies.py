"""What steps and rounds cost a device: bytes each way, in models, and waits of the host."""

from __future__ import annotations

import gc
import math
from functools import partial

import pytest
import torch
from torch import nn
from torch.optim import SGD, AdamW

import localsgd
import localsgd.torch as ours
from localsgd import Quorum, every
from localsgd.torch.device import transfers
from localsgd.torch.options import tensor_weights
from support.accelerator import SIM, on_connected_devices, on_devices, simulated

pytestmark = simulated

WIDTH, LAYERS = 32, 4
MODEL_BYTES = 4 * LAYERS * WIDTH * WIDTH


@pytest.fixture(autouse=True)
def without_samples(monkeypatch):
    """The samples that show writes to the weights have their own test."""
    monkeypatch.setattr(tensor_weights, "chosen_among", lambda count: [])


def cost(comm, device, wrap, steps, *, inner=SGD, scaled=False, norm=False, samples=None):
    """The counters for a range of steps, the first of which is number 1."""
    layers = [nn.Linear(WIDTH, WIDTH, bias=False) for _ in range(LAYERS)]
    model = nn.Sequential(*layers, *[nn.BatchNorm1d(WIDTH, affine=False)] * norm).to(device)
    ours.adopt(model, comm)
    optimizer = wrap(inner(model.parameters(), lr=0.01), model, comm)
    scaler = torch.amp.GradScaler(device.type, enabled=scaled)
    inputs = torch.ones(2, WIDTH, device=device)

    def train(count):
        for _ in range(count):
            optimizer.zero_grad()
            if samples is not None:
                optimizer.record_samples(samples)
            scaler.scale(model(inputs).mean()).backward()
            scaler.step(optimizer)
            scaler.update()

    train(steps.start - 1)
    # An arena of an earlier test waits for its device when it is freed.
    gc.collect()
    comm.barrier()
    with SIM.counting() as used:
        train(len(steps))
    getattr(optimizer, "flush", lambda: None)()
    moved = ("to_host", "to_device", "pageable", "aside", "peak")
    return {**used, **{name: used[name] / MODEL_BYTES for name in moved}}


def assert_cost(wrap, steps, wanted, **options):
    for used in on_devices(2, lambda comm, device: cost(comm, device, wrap, steps, **options)):
        assert {name: used[name] for name in wanted} == wanted


def method(kind, *arguments, **options):
    return lambda inner, model, comm: kind(inner, *arguments, comm=comm, **options)


def bare(inner, model, comm):
    return inner


def surviving(inner, model, comm, kind=ours.DiLoCo, period=4):
    optimizer = kind(inner, period, comm=comm)
    ours.Survival(optimizer)
    return optimizer


def verified(inner, model, comm):
    return ours.LocalSGD(inner, 4, comm=comm, guard=localsgd.Guard(verify=every(1)))


def with_buffers(inner, model, comm):
    return ours.LocalSGD(inner, 4, comm=comm, buffers=ours.adopt(model, comm).buffers)


def warming_up(inner, model, comm):
    return ours.LocalSGD(inner, 4, comm=comm, gradients=model, warmup_steps=8)


ON_TIME = {"on_time": True, "quorum": Quorum(2)}
BLOCKING = [ours.LocalSGD, ours.DiLoCo, ours.SlowMo, ours.EASGD]
NOTHING = {"to_host": 0, "to_device": 0, "syncs": 0}
ONE_EACH_WAY = {"to_host": 1, "to_device": 1, "pageable": 0, "syncs": 1}
THE_ROUND = range(8, 9)


@pytest.mark.parametrize(
    "kind",
    [*BLOCKING, ours.SCAFFOLD, ours.OverlappedSGD, ours.StreamingDiLoCo, ours.DecoupledDiLoCo],
)
def test_a_step_without_a_round_copies_nothing_and_does_not_wait(kind):
    assert_cost(method(kind, 400), range(3, 6), NOTHING)


@pytest.mark.parametrize(
    ("wrap", "steps", "models", "waits"),
    [
        (method(ours.DiLoCo, 400), range(3, 6), 0, {"syncs": 0}),
        (method(ours.DiLoCo, 4), THE_ROUND, 1, {"syncs": 2}),
        (method(ours.StreamingDiLoCo, 16, 4), range(19, 35), 1, {"waits": 0}),
        (warming_up, range(3, 4), 1, {"syncs": 1}),
    ],
    ids=["local steps", "a round", "a period in the background", "the warm-up"],
)
def test_a_step_copies_two_samples_for_which_only_a_blocking_round_waits(
    wrap, steps, models, waits, monkeypatch
):
    monkeypatch.undo()
    samples = len(steps) * 2 * LAYERS * 64 * 4 / MODEL_BYTES
    assert_cost(wrap, steps, {"to_host": models + samples, "pageable": 0, **waits})


@pytest.mark.parametrize("samples", [None, 3])
@pytest.mark.parametrize(("fused", "waits"), [(False, 1), (True, 0)])
def test_a_grad_scaler_waits_as_often_as_without_averaging(fused, waits, samples):
    options = {"inner": partial(AdamW, fused=fused), "scaled": True}
    assert_cost(bare, range(3, 4), {"syncs": waits}, **options)
    for kind in (ours.DiLoCo, ours.DecoupledDiLoCo):
        assert_cost(method(kind, 400), range(3, 4), {"syncs": waits}, samples=samples, **options)


@pytest.mark.parametrize("wrap", [*(method(kind, 4) for kind in BLOCKING), surviving, verified])
def test_a_round_on_the_host_copies_the_model_once_each_way_with_one_wait(wrap):
    assert_cost(wrap, THE_ROUND, ONE_EACH_WAY)


def test_the_state_of_adam_needs_no_second_wait():
    wanted = {"to_host": 3, "to_device": 3, "pageable": 0, "syncs": 1}
    assert_cost(method(ours.DiLoCo, 4, state="mean"), THE_ROUND, wanted, inner=AdamW)


def test_the_control_variates_of_scaffold_take_one_more_copy_and_wait():
    wanted = {"to_host": 2, "to_device": 2, "pageable": 0, "syncs": 2}
    assert_cost(method(ours.SCAFFOLD, 4), THE_ROUND, wanted)


def test_a_step_of_the_warm_up_copies_the_gradients_once_each_way():
    assert_cost(warming_up, range(3, 4), ONE_EACH_WAY)


def test_a_check_that_ends_without_a_round_copies_nothing_back():
    def dynamic(inner, model, comm):
        return ours.PostLocalSGDOptimizer(inner, localsgd.DynamicAverager(every(4), 1e9, comm))

    assert_cost(dynamic, THE_ROUND, {"to_host": 1, "to_device": 0})


@pytest.mark.parametrize("registers", ["no", "refuses"])
@pytest.mark.parametrize("piece_bytes", [transfers.PIECE_BYTES, 5000])
def test_memory_that_cannot_be_pinned_goes_in_pieces(registers, piece_bytes, monkeypatch):
    """A wait for each piece, except for the last one on the way back."""
    SIM.configure(registers=registers)
    monkeypatch.setattr(transfers, "PIECE_BYTES", piece_bytes)
    waits = 2 * math.ceil(MODEL_BYTES / piece_bytes) - 1
    assert_cost(method(ours.DiLoCo, 4), THE_ROUND, {**ONE_EACH_WAY, "syncs": waits})


def observed(inner, model, comm, folder):
    optimizer = ours.StreamingDiLoCo(inner, 16, 4, comm=comm)
    localsgd.Telemetry(folder, optimizer, progress=False)
    return optimizer


IN_BACKGROUND = {
    "streaming": method(ours.StreamingDiLoCo, 16, 4),
    "with progress": method(ours.OverlappedSGD, 16),
    "asynchronous": method(ours.DecoupledDiLoCo, 16, 4, **ON_TIME),
}
ASIDE = {"to_host": 1, "to_device": 1, "aside": 2, "pageable": 0, "waits": 0}
# No round is running at either end.
A_PERIOD = range(19, 35)


@pytest.mark.parametrize("name", IN_BACKGROUND)
def test_a_period_in_the_background_moves_one_model_each_way_and_training_never_waits(name, mode):
    assert_cost(IN_BACKGROUND[name], A_PERIOD, ASIDE)


def tuned(inner, model, comm, **setting):
    rounds = {"period": 16, "fragments": 4, "delay": 1, "bits": 2, **setting}
    return ours.AutoSGD(inner, model=model, comm=comm, settings={0: rounds})


@pytest.mark.parametrize(
    ("wrap", "waits_per_round"),
    # AutoSGD also reads whether the weights are stale, and a blocking round does so twice.
    [(IN_BACKGROUND["streaming"], 1), (tuned, 2), (partial(tuned, delay=0), 3)],
    ids=["own buffers", "one buffer", "blocking"],
)
def test_a_fragment_of_any_size_is_copied_with_one_wait(wrap, waits_per_round, monkeypatch):
    """Each would take five pieces if its buffer were not pinned."""
    monkeypatch.setattr(transfers, "PIECE_BYTES", 1000)
    for used in on_devices(2, partial(cost, wrap=wrap, steps=A_PERIOD), hosts="1+1"):
        assert (used["syncs"], used["pageable"]) == (4 * waits_per_round, 0)


def test_a_survival_copies_the_model_whenever_a_round_starts_or_ends():
    wanted = {"to_host": 8, "to_device": 1, "waits": 8}
    assert_cost(partial(surviving, kind=ours.StreamingDiLoCo, period=16), A_PERIOD, wanted)


def test_the_samples_of_steps_that_may_have_been_skipped_take_one_wait_in_a_round():
    options = {"inner": partial(AdamW, fused=True), "scaled": True}
    assert_cost(IN_BACKGROUND["streaming"], A_PERIOD, ASIDE, **options)
    assert_cost(IN_BACKGROUND["streaming"], A_PERIOD, {"waits": 4}, samples=3, **options)


def test_telemetry_adds_no_copy(tmp_path):
    assert_cost(partial(observed, folder=tmp_path), A_PERIOD, ASIDE)


def test_workers_that_do_not_wait_for_each_other_do_not_wait_for_their_devices():
    """How many merges there are depends on time, but no more than one copy is made in a period."""
    wrap = method(ours.DecoupledDiLoCo, 16, 4, staleness=10**6)
    for used in on_devices(2, lambda comm, device: cost(comm, device, wrap, range(2, 162))):
        assert used["waits"] == 0 and 1 <= used["to_host"] <= 11
        assert used["aside"] == used["to_host"] + used["to_device"]


def test_a_round_in_the_background_takes_device_memory_for_one_fragment():
    def body(comm, device):
        params = [nn.Parameter(torch.zeros(256, device=device)) for _ in range(4)]
        optimizer = ours.StreamingDiLoCo(SGD(params), 16, 4, comm=comm)
        optimizer.step()
        with SIM.counting() as used:
            for _ in range(32):
                optimizer.step()
        optimizer.flush()
        return used["peak"]

    assert on_devices(2, body) == [4 * 256] * 2


def test_a_mean_between_devices_copies_only_the_buffers():
    def body(comm, device):
        plain = cost(comm, device, method(ours.LocalSGD, 4), THE_ROUND)
        return plain, cost(comm, device, with_buffers, THE_ROUND, norm=True)

    # Mean and variance, and a counter.
    buffers = (2 * 4 * WIDTH + 8) / MODEL_BYTES
    for found in on_connected_devices(2, body):
        counts = [(used["to_host"], used["to_device"], used["syncs"]) for used in found]
        assert counts == [(0, 0, 1), (buffers, buffers, 2)]
