"""``AutoSGD`` in PyTorch, against DDP and against steps written out."""

from __future__ import annotations

import os
from copy import deepcopy
from unittest.mock import patch

import pytest
import torch
from torch import nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.nn.parallel import DistributedDataParallel
from torch.optim import SGD, AdamW
from torch.optim.lr_scheduler import OneCycleLR

from localsgd import run_threads
from localsgd.simulate import simulate
from localsgd.torch import AutoSGD, Checkpoints, every
from support.torch_ranks import run_ranks

pytestmark = [pytest.mark.main, pytest.mark.ci]


def model_of(*more):
    random = torch.Generator().manual_seed(0)
    model = nn.Sequential(nn.Linear(16, 64), nn.Tanh(), *more, nn.Linear(64, 16))
    for param in model.parameters():
        param.data = 0.2 * torch.randn(param.shape, generator=random)
    return model


def loss_of(model, rank, step):
    x = torch.randn(8, 16, generator=torch.Generator().manual_seed(100 * step + rank))
    return (model(x) - x).square().mean()


def train(model, optimizer, rank, steps, scheduler=None):
    for step in steps:
        optimizer.zero_grad()
        loss_of(model, rank, step).backward()
        nn.utils.clip_grad_norm_(model.parameters(), 1.0)
        optimizer.step()
        if scheduler is not None:
            scheduler.step()


def values(model):
    return torch.cat([it.flatten().float() for it in model.state_dict().values()])


def on_link(work, rate):
    return simulate(work, workers=3, step_time_s=1.0, network=f"wan={rate},1ms").results


@pytest.mark.long
def test_on_a_fast_link_it_trains_as_ddp_does():
    def body(rank):
        model, reference = model_of(), DistributedDataParallel(model_of())
        optimizer = AutoSGD(AdamW(model.parameters(), lr=0.01), model=model, waiting=0.9999)
        train(model, optimizer, rank, range(20))
        train(reference, AdamW(reference.parameters(), lr=0.01), rank, range(20))
        assert (optimizer.rounds, optimizer.line) == (
            0,
            "AutoSGD(optimizer, model=model, settings={})",
        )
        return float((values(model) - values(reference)).abs().max())

    assert max(run_ranks(2, body)) < 1e-6


def test_on_a_slow_link_the_choice_resumes_and_is_repeated_by_its_line(tmp_path):
    def work(comm, line, until, folder):
        model = model_of(nn.BatchNorm1d(64))
        inner = AdamW(model.parameters())
        names = {"AutoSGD": lambda *given, **named: AutoSGD(*given, **named, comm=comm)}
        optimizer = eval(line, {**names, "optimizer": inner, "model": model})
        scheduler = OneCycleLR(optimizer, 0.01, 30)
        parts = {"model": model, "optimizer": optimizer, "scheduler": scheduler}
        with Checkpoints(tmp_path / folder, parts, comm, when=every(100)) as saves:
            saves.load()
            train(model, optimizer, comm.rank, range(optimizer.steps, until), scheduler)
            saves.save(until)
        optimizer.flush()
        return values(model), optimizer.line, optimizer.setting

    automatic = "AutoSGD(optimizer, model=model, synchronous=False)"
    (whole, line, setting), *_ = on_link(lambda comm: work(comm, automatic, 24, "a"), "2kbit/s")
    assert setting.delay and setting.outer_momentum and setting.lr_factor < 1
    on_link(lambda comm: work(comm, automatic, 11, "b"), "2kbit/s")
    resumed = on_link(lambda comm: work(comm, automatic, 24, "b"), "2kbit/s")
    repeated = run_threads(3, work, line, 24, "c", hosts="1+1+1")
    for found, *_ in (*resumed, *repeated):
        assert torch.equal(found, whole)


def test_local_steps_are_damped_while_the_scheduler_keeps_its_values():
    setting = {"period": 2, "outer_momentum": 0.5, "lr_factor": 0.25, "beta1": 0.5}

    def work(comm):
        model = model_of()
        inner = AdamW(model.parameters())
        optimizer = AutoSGD(inner, model=model, comm=comm, settings={0: setting})
        scheduler, seen = OneCycleLR(optimizer, 0.01, 10), []
        for step in range(4):
            rate = inner.param_groups[0]["lr"]
            train(model, optimizer, comm.rank, [step])
            assert inner.param_groups[0]["lr"] == rate and inner.param_groups[0]["betas"][0] > 0.8
            scheduler.step()
            seen.append(rate)
        return values(model), seen

    (found, rates), _ = run_threads(2, work, hosts="1+1")
    models = [model_of(), model_of()]
    inners = [AdamW(model.parameters(), betas=(0.5, 0.999)) for model in models]
    anchor, momentum = values(models[0]), 0
    for step, rate in enumerate(rates):
        for rank, (model, inner) in enumerate(zip(models, inners, strict=True)):
            inner.param_groups[0]["lr"] = rate / 4
            train(model, inner, rank, [step])
        if step % 2:
            delta = anchor - sum(map(values, models)) / 2
            momentum = 0.5 * momentum + delta
            anchor = anchor - delta - 0.5 * momentum
            for model in models:
                nn.utils.vector_to_parameters(anchor.clone(), model.parameters())
    torch.testing.assert_close(found, anchor, rtol=0, atol=1e-6)


def test_the_workers_of_a_host_stay_equal_between_rounds():
    def work(comm):
        model = model_of()
        inner = AdamW(model.parameters())
        optimizer = AutoSGD(inner, model=model, comm=comm, settings={1: {"period": 8, "bits": 2}})
        train(model, optimizer, comm.rank, range(4))
        return values(model)

    first, second, other = run_threads(3, work, hosts="2+1")
    assert torch.equal(first, second) and not torch.equal(first, other)


def test_an_overflow_in_8_bits_is_skipped_by_all_workers():
    def work(comm):
        model, scaler = model_of(), torch.amp.GradScaler("cpu", 4.0)
        inner = SGD(model.parameters(), lr=0.1)
        optimizer = AutoSGD(inner, model=model, comm=comm, settings={0: {"bits": 8}})
        scaler.scale(loss_of(model, comm.rank, 0) * [1, float("inf")][comm.rank]).backward()
        scaler.step(optimizer)
        scaler.update()
        return torch.equal(values(model), values(model_of())), scaler.get_scale()

    assert run_threads(2, work, hosts="1+1") == [(True, 2.0)] * 2


def test_while_it_is_synchronous_all_ranks_may_load_the_state_of_rank_0():
    """As programs for DDP do."""
    saved = []

    def work(comm):
        model = model_of()
        optimizer = AutoSGD(AdamW(model.parameters()), model=model, comm=comm, settings={})
        if not saved:
            train(model, optimizer, comm.rank, range(3))
        else:
            model.load_state_dict(saved[0])
            optimizer.load_state_dict(deepcopy(saved[1]))
        states = deepcopy([model.state_dict(), optimizer.state_dict()])
        train(model, optimizer, comm.rank, range(3, 6))
        return states, values(model)

    (states, whole), _ = run_threads(2, work, hosts="1+1")
    saved += states
    assert all(torch.equal(found, whole) for _, found in run_threads(2, work, hosts="1+1"))


@pytest.mark.long
def test_with_sgd_outer_momentum_just_makes_up_for_the_lower_rate():
    def work(comm):
        model = model_of()
        optimizer = AutoSGD(
            SGD(model.parameters(), lr=0.1, momentum=0.9), model=model, comm=comm, synchronous=False
        )
        train(model, optimizer, comm.rank, range(3))
        return optimizer.setting

    setting = on_link(work, "2kbit/s")[0]
    assert setting.outer_momentum > 0 and setting.beta1 is None
    assert setting.lr_factor / (1 - setting.outer_momentum) == pytest.approx(1)


def test_a_layer_that_is_unfrozen_in_synchronous_training_learns_as_with_the_mean_gradient():
    def work(comm):
        model = model_of()
        model[0].requires_grad_(False)
        inner = SGD(model.parameters(), lr=0.1)
        optimizer = inner if comm is None else AutoSGD(inner, model=model, comm=comm, settings={})
        for step in range(4):
            model[0].requires_grad_(step >= 2)
            optimizer.zero_grad()
            ranks = (0, 1) if comm is None else (comm.rank,)
            (sum(loss_of(model, rank, step) for rank in ranks) / len(ranks)).backward()
            optimizer.step()
        return values(model)

    for found in run_threads(2, work, hosts="1+1"):
        torch.testing.assert_close(found, work(None), rtol=0, atol=1e-6)


@pytest.mark.long
def test_sharded_workers_choose_alike_and_train_like_whole_ones():
    settings = {3: {"period": 4, "fragments": 2, "delay": 1, "outer_momentum": 0.5}, 10: {}}

    # On this fast link, local steps would not pay.
    @patch("localsgd.tuning.forecast.WORTH_A_CHANGE", 100)
    @patch.dict(os.environ)
    def body(rank, shard):
        os.environ["LOCALSGD_HOSTS"] = f"{shard}+{shard}"
        found = []
        for options in ({"settings": settings}, {"waiting": 1e-6, "synchronous": False}):
            model = model_of()
            if shard > 1:
                fully_shard(
                    model, mesh=init_device_mesh("cpu", (2, 2), mesh_dim_names=("w", "s"))["s"]
                )
            optimizer = AutoSGD(SGD(model.parameters(), lr=0.1), model=model, **options)
            for step in range(12 if "settings" in options else 34):
                optimizer.zero_grad()
                loss_of(model, rank // shard, step).backward()
                optimizer.step()
            optimizer.flush()
            found.append((loss_of(model, 0, 99).item(), optimizer.line))
        return found

    sharded, whole = run_ranks(4, body, 2), run_ranks(2, body, 1)
    assert sharded == [sharded[0]] * 4 and "period=" in sharded[0][1][1]
    # FSDP2 sums the gradients of a worker in another order.
    assert sharded[0][0][0] == pytest.approx(whole[0][0][0], abs=1e-6)
