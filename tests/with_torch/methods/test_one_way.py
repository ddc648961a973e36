"""What a method does for a model that is named once, and the options around it."""

from __future__ import annotations

import shutil
import threading
import warnings
from copy import deepcopy
from functools import partial

import pytest
import torch
from torch import nn
from torch.optim import SGD, AdamW

import localsgd.torch as ours
from localsgd import LowRankAverager, run_threads, solo
from localsgd.torch import DiLoCo, LocalSGD, every


def line(weight, bias=0.0):
    model = nn.Linear(1, 1)
    nn.init.constant_(model.weight, weight)
    nn.init.constant_(model.bias, bias)
    return model


def pull(model, training, gradient):
    """A step in which weight and bias have this gradient."""
    training.zero_grad()
    (gradient * model(torch.ones(1))).sum().backward()
    training.step()
    return model.weight.item()


def test_the_model_gives_the_start_the_gradients_of_the_warm_up_and_the_buffers():
    def train(comm):
        model = line(10.0 + comm.rank)
        model.register_buffer("seen", torch.tensor(0))
        training = LocalSGD(SGD(model.parameters(), 1), 2, model=model, warmup_steps=1, comm=comm)
        weights = [model.weight.item()]
        for _ in range(3):
            model.seen += 1 - comm.rank
            weights.append(pull(model, training, 1 + 2 * comm.rank))
        counters = training.steps, training.rounds, training.worker, training.leads
        return weights, model.seen.item(), counters

    assert run_threads(2, train) == [
        ([10, 8, 7, 4], 3, (3, 1, 0, True)),
        ([10, 8, 5, 4], 3, (3, 1, 1, False)),
    ]


def test_a_second_training_starts_from_the_mean_and_has_its_own_warm_up():
    def train(comm):
        model, gradient = line(0.0), 1 + 2 * comm.rank
        make = partial(LocalSGD, period=9, model=model, comm=comm)
        first = make(SGD(model.parameters(), 1), warmup_steps=5)
        found = [pull(model, first, gradient)]
        second = make(SGD(model.parameters(), 1))
        found.append(pull(model, second, gradient))
        third = make(SGD(model.parameters(), 1), warmup_steps=1)
        found += [pull(model, third, gradient) for _ in range(2)]
        with pytest.raises(ValueError, match="only the newest training"):
            first.step()
        return found

    assert run_threads(2, train) == [[-2, -3, -6, -7], [-2, -5, -6, -9]]


def test_a_model_that_is_not_the_optimizers_is_refused():
    with pytest.raises(ValueError, match="must have the optimizer's parameters"):
        DiLoCo(SGD(line(0).parameters(), 1), model=line(0), comm=solo())


def muon_and_adam(comm, **options):
    model = nn.Linear(2, 2)
    for param in model.parameters():
        nn.init.constant_(param, 0.5)
    optimizers = [torch.optim.Muon([model.weight], lr=0.1), AdamW([model.bias], lr=0.1)]
    if comm is None:
        return model, optimizers
    return model, DiLoCo(optimizers, 2, model=model, comm=comm, **options)


def learn(model, optimizers, rank, steps):
    for step in steps:
        model.zero_grad()
        model(torch.tensor([1.0 + rank, -step])).square().sum().backward()
        for optimizer in optimizers:
            optimizer.step()
    return torch.cat([param.detach().flatten() for param in model.parameters()])


def test_a_list_of_optimizers_steps_each_and_averages_all_their_parameters():
    def train(comm):
        model, training = muon_and_adam(comm, outer_lr=1.0, outer_momentum=0.0)
        return learn(model, [training], comm.rank, range(2))

    alone = [learn(*muon_and_adam(None), rank, range(2)) for rank in range(2)]
    for found in run_threads(2, train):
        assert torch.equal(found, (alone[0] + alone[1]) / 2)


def test_a_list_of_optimizers_resumes_with_its_scheduler(tmp_path):
    def train(comm, steps):
        model, training = muon_and_adam(comm)
        scheduler = torch.optim.lr_scheduler.ExponentialLR(training, 0.5)
        parts = {"model": model, "optimizer": training, "scheduler": scheduler}
        with training, ours.Checkpoints(tmp_path, parts, when=every(3), comm=comm) as saves:
            for step in range(saves.load() or 0, steps):
                found = learn(model, [training, scheduler], comm.rank, [step])
                saves.after(training.steps)
        assert [each.param_groups[0]["lr"] for each in training.optim.optimizers] == [0.1 / 32] * 2
        return found.tolist(), step

    whole = run_threads(2, partial(train, steps=5))
    shutil.rmtree(tmp_path / "step-000000005")
    assert run_threads(2, partial(train, steps=5)) == whole
    assert len([*tmp_path.glob("*3*")]) == 1


def test_optimizers_of_a_list_must_not_share_parameters():
    model = line(0)
    with pytest.raises(ValueError, match="both optimizer 0 and optimizer 1"):
        DiLoCo([SGD(model.parameters(), 1), SGD([model.bias], 1)], comm=solo())


@pytest.mark.parametrize(("bias", "warns"), [("plain", True), ("wrapped", False), ("still", False)])
def test_a_parameter_that_is_trained_but_never_averaged_is_named(bias, warns):
    def train(comm):
        model = line(0)
        optimizers = [LocalSGD(SGD([model.weight], 1), 1, model=model, comm=comm)]
        if bias != "still":
            other = SGD([model.bias], 1)
            optimizers.append(other if bias == "plain" else LocalSGD(other, 1, comm=comm))
        for _ in range(3):
            model(torch.ones(1)).backward()
            for optimizer in optimizers:
                optimizer.step()

    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        run_threads(2, train)
    assert [str(it.message)[:24] for it in caught] == ["parameter 'bias' changed"] * warns


@pytest.mark.parametrize("kind", [SGD, torch.optim.Adam, AdamW, torch.optim.RMSprop])
def test_a_class_of_torch_takes_the_outer_steps(kind):
    def train(comm):
        model = line(1.0)
        outer = partial(kind, lr=0.25)
        training = DiLoCo(SGD(model.parameters(), 1), 1, model=model, comm=comm, outer=outer)
        return [pull(model, training, step + 2 * comm.rank) for step in range(3)]

    model = line(1.0)
    by_torch = kind(model.parameters(), lr=0.25)
    expected = [pull(model, by_torch, step + 1) for step in range(3)]
    # The delta is a difference of rounded parameters.
    assert run_threads(2, train)[0] == pytest.approx(expected, rel=1e-5)


def test_options_reach_the_rounds_or_are_refused():
    def made(method, **options):
        return method(SGD(line(0).parameters(), 1), 2, comm=solo(), **options).averager

    assert not made(LocalSGD, merge=partial(LowRankAverager, rank=1)).rule.takes_the_mean
    outer = ours.outer.SGD(0.5)
    for method in (LocalSGD, ours.StreamingDiLoCo, ours.OverlappedSGD, ours.DecoupledDiLoCo):
        assert repr(made(method, outer=outer).outer) == repr(outer)
    for method in (ours.SlowMo, ours.EASGD, ours.SCAFFOLD):
        with pytest.raises(TypeError, match="has no option 'outer'"):
            made(method, outer=outer)
    with pytest.raises(TypeError, match="outer replaces outer_lr"):
        made(DiLoCo, outer=outer, outer_lr=0.1)
    with pytest.raises(TypeError, match="must be one of SGD, Adam"):
        made(DiLoCo, outer=torch.optim.Rprop)


def test_a_fault_tolerant_method_continues_with_the_mean_of_the_others():
    def train(comm):
        model, rank = line(0.0), comm.rank
        training = LocalSGD(
            SGD(model.parameters(), 1), 1, model=model, comm=comm, fault_tolerant=True
        )
        pull(model, training, rank)
        if rank == 2:
            raise MemoryError("lost")
        return pull(model, training, rank), training.survival.lost

    assert run_threads(3, train, fault_tolerant=True) == [(-1.5, 1)] * 2


def test_close_flushes_and_ends_the_threads_of_an_asynchronous_training(tmp_path):
    before = {*threading.enumerate()}

    def train(comm):
        model = line(0.0)
        training = ours.DecoupledDiLoCo(SGD(model.parameters(), 1), 8, 1, model=model, comm=comm)
        saves = ours.Checkpoints(tmp_path, {"training": training}, when=every(100), comm=comm)
        with training, saves:
            pull(model, training, 1 + 2 * comm.rank)
            saves.after(training.steps)
            running = [it for it in {*threading.enumerate()} - before if "beside" in it.name]
        comm.barrier()
        for thread in running:
            thread.join(30)
        training.close()
        with pytest.raises(ValueError, match="has ended with close"):
            training.step()
        alive = {thread.is_alive() for thread in running}
        return model.weight.item(), deepcopy(training.state_dict())["step"], alive

    assert run_threads(2, train) == [(-2, 1, {False})] * 2


def test_metrics_have_the_bytes_and_the_distance_before_the_last_round():
    def train(comm):
        model = line(0.0)
        training = LocalSGD(SGD(model.parameters(), 1), 1, model=model, comm=comm, spread=every(1))
        pull(model, training, 4 * comm.rank)
        return training.metrics(), training.traffic.sent

    for metrics, sent in run_threads(2, train, hosts="1+1"):
        assert metrics["localsgd/distance"] == 8**0.5
        assert metrics["localsgd/rounds"] == 1
        assert metrics["localsgd/sent_bytes"] == sent > 0


def test_rounds_are_named_ranges_of_the_profiler():
    model = line(0.0)
    training = DiLoCo(SGD(model.parameters(), 1), 2, model=model, warmup_steps=1, comm=solo())
    pull(model, training, 1)
    with torch.profiler.profile(acc_events=True) as profile, training:
        for _ in range(5):
            pull(model, training, 1)
    names = [event.name for event in profile.events() if event.name.startswith("localsgd")]
    assert names == ["localsgd.round"] * 2 + ["localsgd.flush"]
