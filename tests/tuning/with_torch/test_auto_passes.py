"""Backward passes that are unlike the others: in eval mode, in ``no_sync``, or without a step."""

import threading
import warnings
from copy import deepcopy

import pytest
import torch
from torch import nn
from torch.optim import SGD

from localsgd import MismatchError, run_threads
from localsgd.torch import AutoSGD, lr
from localsgd.torch.tuning import discards
from support.watchdog import WAIT_S

pytestmark = pytest.mark.main

STEPS, RATE = 12, 0.1
BLOCKING = {0: {"period": 4, "bits": 2, "outer_momentum": 0.5}}
BACKGROUND = {2: {"period": 4, "bits": 8, "fragments": 2, "delay": 2, "direct": True}}
DISCARDED = r"call optimizer.skip_step\(\)"


def new_model():
    model, random = nn.Linear(4, 4), torch.Generator().manual_seed(0)
    for param in model.parameters():
        param.data = torch.randn(param.shape, generator=random)
    return model


def start(comm, settings, **options):
    model = new_model()
    inner = SGD(model.parameters(), lr=RATE)
    return model, AutoSGD(
        inner, model=model, comm=comm, settings=settings, synchronous=False, **options
    )


def loss_of(model, rank, step):
    x = torch.randn(8, 4, generator=torch.Generator().manual_seed(10 * step + rank))
    return (model(x) - x).square().mean()


def values(model):
    return nn.utils.parameters_to_vector(model.parameters()).detach()


def run_passes(model, optimizer, rank, step, modes):
    for part, mode in enumerate(modes):
        if mode == "no_sync":
            with optimizer.no_sync():
                loss_of(model, rank, 3 * step + part).backward()
        else:
            loss_of(model.train(mode == "train"), rank, 3 * step + part).backward()
    model.train()


def in_one_process(ranks, modes_of, clips_from=STEPS):
    model = new_model()
    optimizer = SGD(model.parameters(), lr=RATE)
    for step in range(STEPS):
        optimizer.zero_grad()
        for part in range(len(modes_of(step))):
            sum(loss_of(model, rank, 3 * step + part) / ranks for rank in range(ranks)).backward()
        if step >= clips_from:
            nn.utils.clip_grad_norm_(model.parameters(), 0.5)
        optimizer.step()
    return values(model)


MODES = {
    "eval last": lambda step: ["train", "eval"],
    "eval first": lambda step: ["eval", "train"],
    "only the pass in eval": lambda step: ["eval"],
    "eval now and then": lambda step: ["train", "eval", "eval"][: 1 + 2 * (step % 4 == 1)],
    "no_sync last": lambda step: ["train", "no_sync"],
}


@pytest.mark.parametrize("name", MODES)
def test_synchronous_steps_get_the_mean_of_every_pass(name):
    """Once a step has had a pass in eval mode, clipping gets it, too; also after a resume."""
    clips_from = STEPS if name == "no_sync last" else 2

    def work(comm):
        model, optimizer = start(comm, {})
        for step in range(STEPS):
            if step == 5:
                states = deepcopy([model.state_dict(), optimizer.state_dict()])
                model, optimizer = start(comm, {})
                model.load_state_dict(states[0]), optimizer.load_state_dict(states[1])
            optimizer.zero_grad()
            run_passes(model, optimizer, comm.rank, step, MODES[name](step))
            if step >= clips_from:
                nn.utils.clip_grad_norm_(model.parameters(), 0.5)
            optimizer.step()
        return values(model)

    first, *others = run_threads(3, work, hosts="2+1")
    assert all(torch.equal(first, it) for it in others)
    torch.testing.assert_close(first, in_one_process(3, MODES[name], clips_from))


def test_the_first_clipped_step_after_eval_warns_and_its_remedy_works():
    def work(comm, averages):
        (model, optimizer), norms = start(comm, {}), []
        for step in range(STEPS):
            optimizer.zero_grad()
            loss_of(model.train(step < 5), comm.rank, 3 * step).backward()
            if averages:
                optimizer.gradients.average()
            norms.append(nn.utils.clip_grad_norm_(model.parameters(), 0.5).item())
            optimizer.step()
        return values(model), norms

    with pytest.warns(UserWarning, match=r"call optimizer.gradients.average\(\) after backward"):
        (first, norms), (second, others) = run_threads(2, work, False)
    assert torch.equal(first, second)
    assert [step for step in range(STEPS) if norms[step] != others[step]] == [5]
    found, _ = run_threads(2, work, True)[0]
    torch.testing.assert_close(found, in_one_process(2, lambda step: ["any"], clips_from=0))


@pytest.mark.parametrize("clips", [False, True])
def test_a_scaler_is_not_taken_for_clipping(clips):
    def work(comm):
        (model, optimizer), scaler = start(comm, {}), torch.amp.GradScaler("cpu")
        scaler.scale(loss_of(model.eval(), comm.rank, 0)).backward()
        if clips:
            scaler.unscale_(optimizer)
            nn.utils.clip_grad_norm_(model.parameters(), 0.5)
        scaler.step(optimizer)

    with warnings.catch_warnings(record=True) as seen:
        warnings.simplefilter("always")
        run_threads(2, work)
    assert any("as by clipping" in str(it.message) for it in seen) == clips


def test_a_pass_of_one_rank_that_would_reach_a_step_is_an_error():
    def work(comm):
        model, optimizer = start(comm, {})

        def train():
            for step in range(2):
                optimizer.zero_grad()
                run_passes(model, optimizer, comm.rank, step, ["train", "eval"][: 1 + comm.rank])
                optimizer.step()

        with pytest.raises(MismatchError, match="gradients of step 1"):
            train()

    run_threads(2, work)


def with_discards(comm, settings, extra=(), skipped=(), how="discard", after_step=lambda: None):
    """``extra`` are steps with a pass before theirs, ``skipped`` pairs of rank and step."""
    model, optimizer = start(comm, settings, rate=lr.cosine(STEPS))
    for step in range(STEPS):
        optimizer.zero_grad()
        if step in extra:
            loss_of(model, comm.rank, 99).backward()
            optimizer.zero_grad()
        assert optimizer.steps == step
        is_skipped = (comm.rank, step) in skipped
        factor = float("nan") if is_skipped and how == "NaN" else 1
        (factor * loss_of(model, comm.rank, step)).backward()
        if not is_skipped:
            optimizer.step()
        elif how == "skip_step":
            optimizer.skip_step()
        after_step()
    optimizer.flush()
    return values(model).tolist()


@pytest.mark.parametrize(
    ("settings", "hosts"), [(BLOCKING, [1, 1]), (BACKGROUND, [1, 1, 1]), (BLOCKING, [2, 1])]
)
def test_a_pass_that_all_workers_discard_changes_nothing(settings, hosts):
    wanted = run_threads(sum(hosts), with_discards, settings, hosts=hosts)
    with pytest.warns(UserWarning, match=DISCARDED):
        found = run_threads(sum(hosts), with_discards, settings, (3, 4, 7, 11), hosts=hosts)
    assert found == wanted


def test_a_discarded_pass_is_no_step_while_another_worker_is_out_of_data():
    def work(comm, extra):
        model, optimizer = start(comm, BLOCKING)
        with optimizer.uneven():
            for step in range([5, 14][comm.rank]):
                if step in extra:
                    loss_of(model, comm.rank, 99).backward()
                    optimizer.zero_grad()
                loss_of(model, comm.rank, step).backward()
                optimizer.step()
                optimizer.zero_grad()
        return optimizer.steps, values(model).tolist()

    wanted = run_threads(2, work, (), hosts="1+1")
    assert run_threads(2, work, (3, 7, 11), hosts="1+1") == wanted and wanted[0][0] == 14


@pytest.mark.parametrize("settings", [BLOCKING, BACKGROUND], ids=["blocking", "background"])
def test_steps_that_only_some_workers_discard_count_as_skipped(settings):
    """Rank 0 is at the common pass of step 6 while the others still skip theirs."""
    skipped = {(1, 4), (2, 4), (2, 8), (0, 9)}

    def run(how, extra):
        return run_threads(3, with_discards, settings, extra, skipped, how, hosts="1+1+1")

    wanted = run("skip_step", ())
    with pytest.warns(UserWarning, match=DISCARDED):
        assert run("discard", (6,)) == wanted


@pytest.mark.parametrize(("how", "timeout_s"), [("discard", 0.0), ("NaN", 10 * WAIT_S)])
def test_a_skipped_step_counts_while_the_others_wait_elsewhere(how, timeout_s, monkeypatch):
    """As in a collective of torch.distributed."""
    monkeypatch.setattr(discards, "_TIMEOUT_S", timeout_s)
    barrier = threading.Barrier(2, timeout=WAIT_S)

    def run(how):
        return run_threads(2, with_discards, BLOCKING, (), {(1, 5)}, how, barrier.wait, hosts="1+1")

    wanted = run("skip_step")
    with pytest.warns(UserWarning, match=DISCARDED):
        assert run(how) == wanted


def test_workers_agree_on_the_count_if_one_comes_too_late(monkeypatch):
    monkeypatch.setattr(discards, "_TIMEOUT_S", 0.0)
    has_left = threading.Event()

    def work(comm):
        model, optimizer = start(comm, BLOCKING)
        for step in range(3):
            loss_of(model, comm.rank, step).backward()
            if step < 2:
                optimizer.step()
        assert comm.rank == 0 or has_left.wait(WAIT_S)
        optimizer.zero_grad()
        monkeypatch.setattr(discards, "_TIMEOUT_S", WAIT_S)
        has_left.set()
        optimizer.flush()
        return optimizer.steps

    with pytest.warns(UserWarning, match=DISCARDED):
        assert run_threads(2, work, hosts="1+1") == [3, 3]
