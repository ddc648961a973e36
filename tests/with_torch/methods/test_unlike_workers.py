"""Workers that differ in their batch sizes or their precision."""

from __future__ import annotations

from contextlib import nullcontext
from functools import partial
from itertools import cycle, islice

import pytest
import torch
from torch import nn
from torch.utils.data import DataLoader

from localsgd import run_threads, solo
from localsgd.torch import AutoSGD, Checkpoints, LocalSGD, ShardSampler, every
from support.workers import outcomes

SYNCHRONOUS = [partial(AutoSGD, settings={}), partial(LocalSGD, period=4, warmup_steps=100)]


def start(comm, method, lr=1.0):
    model = nn.Linear(1, 1, bias=False)
    nn.init.zeros_(model.weight)
    return model, method(torch.optim.SGD(model.parameters(), lr), model=model, comm=comm)


def steps_with_samples(comm, method, early, late):
    """Records each rank's count before and after the pass; rank r has the gradient r."""
    model, optimizer = start(comm, method)
    for _ in range(2):
        optimizer.zero_grad()
        if early:
            optimizer.record_samples(early[comm.rank])
        model(torch.full((1,), float(comm.rank))).backward()
        if late:
            optimizer.record_samples(late[comm.rank])
        optimizer.step()
    return model.weight.item()


@pytest.mark.parametrize("method", SYNCHRONOUS)
@pytest.mark.parametrize(("early", "late"), [((), (1, 3)), ((), (0, 8)), ((0, 8), (8, 8))])
def test_samples_that_would_have_changed_the_mean_of_their_step_are_refused(method, early, late):
    def work(comm):
        with pytest.raises(ValueError, match=r"record_samples\(\) came after backward\(\)"):
            steps_with_samples(comm, method, early, late)

    run_threads(2, work)


@pytest.mark.parametrize("method", SYNCHRONOUS)
@pytest.mark.parametrize(
    ("early", "late", "weight"),
    [
        ((1, 3), (), -1.5),
        ((), (8, 8), -1),
        ((), (1, 1), -1),
        ((1, 3), (2, 6), -1.5),
        ((0, 8), (0, 8), -2),
    ],
)
def test_late_samples_that_leave_the_shares_as_they_were_are_accepted(method, early, late, weight):
    assert run_threads(2, steps_with_samples, method, early, late) == [weight] * 2


def scaled_steps(comm, method, is_enabled, scales=(1024.0, 1024.0)):
    model, optimizer = start(comm, method)
    scaler = torch.amp.GradScaler(
        "cpu", init_scale=scales[comm.rank], enabled=is_enabled(comm.rank)
    )
    for _ in range(2):
        optimizer.zero_grad()
        with torch.autocast("cpu", dtype=torch.float16 if comm.rank else torch.bfloat16):
            output = model(torch.full((4, 1), 1.0 + comm.rank))
        scaler.scale(output.float().mean()).backward()
        scaler.step(optimizer)
        scaler.update()
    return model.weight.item()


@pytest.mark.parametrize("method", SYNCHRONOUS)
def test_a_scaler_on_one_worker_is_an_error_on_all_and_the_remedy_works(method):
    for outcome in outcomes(2, lambda comm: scaled_steps(comm, method, bool)):
        with pytest.raises(ValueError, match="all workers or none must use a GradScaler"):
            raise outcome
    assert run_threads(2, lambda comm: scaled_steps(comm, method, lambda rank: True)) == [-3, -3]


@pytest.mark.parametrize("method", SYNCHRONOUS)
def test_scalers_with_different_scales_are_an_error_on_all(method):
    for outcome in outcomes(2, lambda comm: scaled_steps(comm, method, lambda _: True, (8.0, 2.0))):
        with pytest.raises(ValueError, match="got 2 and 8: pass the same init_scale"):
            raise outcome


def fit(comm, method, batch_size, **of_loader):
    """Two epochs of 45 samples, with an evaluation after every step."""
    model, optimizer = start(comm, method, lr=0.1)
    data = torch.linspace(0, 2, 45)[:, None]
    sampler = ShardSampler(45, batch_size, comm=comm)
    held_out = ShardSampler(9, 1 + comm.rank, comm=comm)
    for _ in range(2):
        for batch in DataLoader(data, batch_sampler=sampler, **of_loader):
            optimizer.zero_grad()
            (model(batch) - batch**2).square().mean().backward()
            optimizer.step()
            list(held_out)
    return model.weight.item()


@pytest.mark.parametrize("method", [*SYNCHRONOUS, partial(LocalSGD, period=1)])
def test_unequal_batches_take_the_steps_of_one_process_with_the_global_batch(method):
    found = run_threads(3, lambda comm: fit(comm, method, (7, 1, 2)[comm.rank]))
    assert found == [pytest.approx(fit(solo(), method, 10), abs=1e-6)] * 3


@pytest.mark.parametrize("method", SYNCHRONOUS)
def test_shares_by_speed_take_the_steps_of_one_process(method):
    def work(comm, batch_size):
        clock, sizes = [0.0], []
        comm.computed = lambda: clock[0]
        model, optimizer = start(comm, method, lr=0.01)
        sampler = ShardSampler(205, batch_size, comm=comm, by_speed=True)
        for batch in DataLoader(torch.linspace(0, 2, 205)[:, None], batch_sampler=sampler):
            clock[0] += len(batch) * (1 + 3 * comm.rank)
            sizes.append(len(batch))
            optimizer.zero_grad()
            (model(batch) - batch**2).square().mean().backward()
            optimizer.step()
        return pytest.approx(model.weight.item(), abs=1e-6), sizes[-2]

    [(wanted, _)] = run_threads(1, partial(work, batch_size=10))
    assert run_threads(2, partial(work, batch_size=5)) == [
        (wanted.expected, 8),
        (wanted.expected, 2),
    ]


@pytest.mark.parametrize("in_no_sync", [False, True])
@pytest.mark.parametrize("settings", [{}, {0: {"period": 1}}])
def test_accumulated_batches_count_together_unless_each_was_averaged(settings, in_no_sync):
    """Rank 2 has 1 of 8 samples and then 1 of 3, and the gradient 1 in both passes."""

    def work(comm):
        model, optimizer = start(comm, partial(AutoSGD, settings=settings))
        for number, _ in enumerate(ShardSampler(11, (4, 3, 1)[comm.rank], comm=comm)):
            with optimizer.no_sync() if in_no_sync and not number else nullcontext():
                model(torch.tensor([float(comm.rank == 2)])).backward()
            if number:
                optimizer.step()
        return -model.weight.item()

    # In local steps, ranks 1 and 2 average each pass, and have 6 of the 11 samples.
    each = (1 / 4 + 1 / 2) * 6 / 11 if settings else 1 / 8 + 1 / 3
    wanted = 2 * 2 / 11 if in_no_sync else each
    assert run_threads(3, work, hosts="1+2") == pytest.approx([wanted] * 3)


@pytest.mark.filterwarnings("ignore:the checkpoint was saved by")
@pytest.mark.parametrize(("overflows", "steps"), [((None, 2), 2), ((0, 2), 3)])
def test_scalers_that_have_drifted_apart_resume_on_one_host(overflows, steps, tmp_path):
    """Different scales cost a step. Equal ones may still be about to grow in different steps."""

    def work(comm):
        model, optimizer = start(comm, partial(AutoSGD, settings={0: {"period": 4}}))
        scaler = torch.amp.GradScaler("cpu", growth_interval=5)
        parts = {"model": model, "optimizer": optimizer, "scaler": scaler}
        with Checkpoints(tmp_path, parts, comm, when=every(4)) as saves:
            saves.load()
            before = model.weight.item()
            for number in range(4):
                optimizer.zero_grad()
                factor = torch.inf if optimizer.steps == overflows[comm.rank % 2] else 1.0
                scaler.scale(model(torch.ones(1)) * factor).backward()
                scaler.step(optimizer)
                scaler.update()
                if number == 2:
                    moved = before - model.weight.item()
                saves.after(optimizer.steps)
        return moved, scaler.get_scale()

    run_threads(2, work, hosts="1+1")
    assert run_threads(3, work, hosts="2+1")[:2] == [(steps, 32768)] * 2


@pytest.mark.parametrize("ending", ["skip_step", "step"])
@pytest.mark.parametrize("bad", [torch.nan, 1e6])
def test_a_step_whose_gradients_were_cleared_counts_once(ending, bad):
    def work(comm):
        model, optimizer = start(comm, partial(AutoSGD, settings={0: {"period": 4}}))
        for step in range(8):
            is_bad = comm.rank and step in (3, 4, 6)
            optimizer.zero_grad()
            model(torch.tensor([bad if is_bad else 1.0])).backward()
            if is_bad:
                optimizer.zero_grad(set_to_none=step != 6)
            getattr(optimizer, ending if is_bad else "step")()
        return optimizer.steps, model.weight.item()

    assert run_threads(2, work, hosts="1+1") == [(8, -(8 + 5) / 2)] * 2


@pytest.mark.filterwarnings("ignore:.*fork")
def test_a_cycled_loader_is_refused_also_if_only_one_worker_reads_in_a_process():
    def work(comm):
        model, optimizer = start(comm, SYNCHRONOUS[0])
        sampler = ShardSampler(8, (3, 1)[comm.rank], comm=comm)
        loader = DataLoader(torch.ones(8, 1), batch_sampler=sampler, num_workers=comm.rank)
        for batch in islice(cycle(loader), 3):
            model(batch).mean().backward()
            optimizer.step()

    with pytest.raises(ValueError, match=r"itertools\.cycle"):
        run_threads(2, work)
