"""What a program sees of ``AutoSGD``, and loops that assume equal gradients or one checkpoint."""

from __future__ import annotations

import threading
import time
import warnings
from contextlib import suppress
from copy import deepcopy

import pytest
import torch
from torch import nn
from torch.optim import LBFGS, SGD, AdamW

import localsgd
from localsgd import Guard, MismatchError, RankFailure, run_threads
from localsgd.simulate import simulate
from localsgd.torch import AutoSGD, Survival, every
from support.watchdog import WAIT_S

pytestmark = [pytest.mark.main, pytest.mark.ci]

SLOW = {"period": 4, "bits": 2, "outer_momentum": 0.75, "lr_factor": 0.5, "beta1": 0.5}


def start(comm, settings, inner=AdamW, *more, lr=0.01, **options):
    model, random = nn.Sequential(nn.Linear(8, 8), *more), torch.Generator().manual_seed(0)
    for param in model.parameters():
        param.data = torch.randn(param.shape, generator=random)
    optimizer = inner(model.parameters(), lr=lr)
    return model, AutoSGD(
        optimizer, model=model, comm=comm, settings=settings, synchronous=False, **options
    )


def loss_of(model, rank, step):
    x = torch.randn(16, 8, generator=torch.Generator().manual_seed(100 * step + rank))
    return (model(x) - x).square().mean()


def train(model, optimizer, rank, until):
    while optimizer.steps < until:
        optimizer.zero_grad()
        loss_of(model, rank, optimizer.steps).backward()
        optimizer.step()


def values(model):
    return nn.utils.parameters_to_vector(model.parameters()).detach()


def test_closures_hooks_and_states_have_the_programs_numbers_also_after_an_error():
    model, optimizer = start(localsgd.solo(), {0: SLOW})
    inner, seen = optimizer.optim, []

    def look(*_):
        groups = (inner.param_groups[0], optimizer.state_dict()["param_groups"][0])
        seen.extend((group["lr"], group["betas"][0]) for group in groups)

    def closure():
        look()
        loss_of(model, 0, 0).backward()

    inner.register_step_pre_hook(look)
    inner.register_step_post_hook(look)
    before = values(model)
    optimizer.step(closure)
    # Adam's first step has the length of its rate; weight decay adds a hundredth of each value.
    assert (values(model) - before).abs().median() == pytest.approx(0.005, rel=0.05)
    with suppress(ZeroDivisionError):
        optimizer.step(lambda: 1 / 0)
    look()
    assert seen == [(0.01, 0.9)] * 10


@pytest.mark.parametrize("settings", [{}, {0: SLOW}], ids=["fast", "slow"])
def test_a_step_that_the_loop_skips_is_reported_on_any_link_and_counted_in_local_steps(settings):
    def work(comm, calls_skip_step):
        model, optimizer = start(comm, settings)
        for step in range(9):
            optimizer.zero_grad()
            loss_of(model, comm.rank, step).backward()
            # Averaged gradients are too large on all workers or on none.
            if step != 2 or (settings and comm.rank == 0):
                optimizer.step()
            elif calls_skip_step:
                optimizer.skip_step()
        optimizer.flush()
        return values(model), optimizer.steps

    wanted, _ = run_threads(2, work, True, hosts="1+1")[0]
    with pytest.warns(UserWarning, match=r"call optimizer.skip_step\(\)"):
        found = run_threads(2, work, False, hosts="1+1")
    assert all(torch.equal(it, wanted) and steps == 8 + bool(settings) for it, steps in found)


def test_gradients_that_a_gan_discards_are_no_skipped_steps():
    def work(comm):
        (maker, of_maker), (judge, of_judge) = (start(comm, {0: SLOW}) for _ in range(2))
        for step in range(12):
            of_judge.zero_grad()
            loss_of(nn.Sequential(maker, judge), comm.rank, step).backward()
            of_judge.step()
            if step % 4 == 3:
                of_maker.zero_grad()
                (-loss_of(nn.Sequential(maker, judge), comm.rank, step)).backward()
                of_maker.step()
        return of_judge.steps, of_maker.steps

    assert run_threads(2, work, hosts="1+1") == [(12, 3)] * 2


def test_another_backward_pass_on_one_worker_is_an_error_with_the_remedy():
    def work(comm):
        model, optimizer = start(comm, {})
        train(model, optimizer, comm.rank, 1)
        if comm.rank == 0:
            loss_of(model, 0, 99).backward()
        with pytest.raises(MismatchError, match=r"with optimizer.no_sync\(\)"):
            train(model, optimizer, comm.rank, 3)

    run_threads(2, work)


def test_lbfgs_takes_the_steps_of_one_worker_with_all_data():
    def work(comm, ranks):
        def lbfgs(params, lr):
            return LBFGS(params, max_iter=4, line_search_fn="strong_wolfe")

        model, optimizer = start(comm, {}, lbfgs, nn.Tanh())

        def closure():
            optimizer.zero_grad()
            own = ranks or [comm.rank]
            loss = sum((1 + 9 * rank) * loss_of(model, rank, 0) for rank in own) / len(own)
            loss.backward()
            return loss.item() if comm.rank else loss

        for _ in range(2):
            optimizer.step(closure)
        return values(model)

    first, second = run_threads(2, work, None, hosts="1+1")
    assert torch.equal(first, second)
    torch.testing.assert_close(first, work(localsgd.solo(), (0, 1)), rtol=0, atol=1e-3)


def test_lbfgs_gets_the_same_loss_from_a_tensor_and_from_a_number():
    """The mean of 1 and 2**-30 fits a Python float, but is 0.5 in float32."""

    def work(comm):
        model, optimizer = start(comm, {}, LBFGS)

        def closure():
            optimizer.zero_grad()
            loss_of(model, comm.rank, 0).backward()
            return 2**-30 if comm.rank else torch.tensor(1.0)

        return float(optimizer.step(closure))

    assert run_threads(2, work, hosts="1+1") == [0.5, 0.5]


@pytest.mark.parametrize("delay", [0, 2])
def test_all_ranks_may_load_the_state_of_rank_0_in_local_steps(delay, caplog):
    """They continue as a new training from its model and inner state."""
    settings = {0: {**SLOW, "fragments": 2, "delay": delay}}

    def first(comm):
        model, optimizer = start(comm, settings)
        train(model, optimizer, comm.rank, 9)
        return deepcopy([model.state_dict(), optimizer.state_dict()])

    def resumed(comm, how):
        model, optimizer = start(comm, settings)
        train(model, optimizer, comm.rank, 9 * (how == "in training"))
        model.load_state_dict(weights)
        left_out = {"averager"} if how == "reference" else ()
        optimizer.load_state_dict(deepcopy({it: state[it] for it in state if it not in left_out}))
        train(model, optimizer, comm.rank, 20)
        optimizer.flush()
        return values(model)

    weights, state = run_threads(3, first, hosts="1+1+1")[0]
    for size, how in ((3, "new"), (3, "in training"), (2, "new")):
        hosts = [1] * size
        wanted = run_threads(size, resumed, "reference", hosts=hosts)[0]
        caplog.clear()
        assert all(torch.equal(it, wanted) for it in run_threads(size, resumed, how, hosts=hosts))
        assert sum("not continue bit for bit" in message for message in caplog.messages) == 1


def test_given_settings_hold_after_a_load():
    def state_of(settings):
        model, optimizer = start(localsgd.solo(), settings)
        train(model, optimizer, 0, 4)
        return optimizer.state_dict()

    def period_after(state, settings):
        model, optimizer = start(localsgd.solo(), settings)
        optimizer.load_state_dict(state)
        train(model, optimizer, 0, 5)
        return optimizer.setting.period

    assert period_after(state_of(None), {0: SLOW}) == 4
    assert period_after(state_of({0: SLOW}), {}) is None
    assert period_after({k: v for k, v in state_of({}).items() if k != "averager"}, {2: SLOW}) == 4


def test_a_variable_lets_a_script_train_as_on_a_slow_link(monkeypatch):
    def work(comm):
        model, optimizer = start(comm, None)
        train(model, optimizer, comm.rank, 1)
        return values(model)

    assert torch.equal(*run_threads(2, work))
    monkeypatch.setenv("LOCALSGD_SLOW_LINK", "1")
    assert not torch.equal(*run_threads(2, work))


@pytest.mark.parametrize("settings", [{}, {0: {**SLOW, "fragments": 2, "delay": 2}}], ids=repr)
def test_a_guard_leaves_out_a_worker_with_nan_and_verifies_the_rest(settings):
    def work(comm):
        model, optimizer = start(comm, settings, guard=Guard("leave out", verify=every(1)))
        for step in range(12):
            optimizer.zero_grad()
            factor = float("nan") if (comm.rank, step) == (1, 4) else 1
            (factor * loss_of(model, comm.rank, step)).backward()
            optimizer.step()
        optimizer.flush()
        state = [it for of in optimizer.state.values() for it in of.values()]
        return values(model), all(it.isfinite().all() for it in (*state, values(model)))

    with warnings.catch_warnings():
        warnings.filterwarnings("ignore", "rank 1 left out")
        found = run_threads(3, work, hosts="1+1+1")
    assert all(is_finite and torch.equal(it, found[0][0]) for it, is_finite in found)


def test_verify_finds_workers_that_differ_in_synchronous_steps():
    def work(comm):
        model, optimizer = start(comm, {}, guard=Guard(verify=every(2)))
        train(model, optimizer, comm.rank, 2)
        model[0].bias.data += comm.rank
        with pytest.raises(MismatchError, match="parameters must be equal after"):
            train(model, optimizer, comm.rank, 4)

    run_threads(2, work)


@pytest.mark.parametrize(
    "settings",
    [
        pytest.param(None, marks=pytest.mark.long),
        pytest.param({}, marks=pytest.mark.long),
        {2: {**SLOW, "fragments": 2, "delay": 1}},
        pytest.param(
            {2: {**SLOW, "delay": 1, "direct": True, "short_flush": True}}, marks=pytest.mark.long
        ),
    ],
    ids=repr,
)
def test_a_worker_that_replaces_a_lost_one_takes_over_the_setting(settings):
    def work(comm):
        first_rank = -1 if comm.joining else comm.rank
        model, optimizer = start(comm, settings, AdamW, nn.BatchNorm1d(8))
        survival, deadline_s, last = Survival(optimizer), time.monotonic() + WAIT_S, None
        while last is None or optimizer.steps < last:
            if (first_rank, optimizer.steps) == (1, 6):
                raise KeyError
            if last is None and optimizer.steps > 6:
                sizes = survival.hold(lambda: comm.collect(comm.size))
                last = optimizer.steps + 9 if survival.lost and len(sizes) == 3 else None
            train(model, optimizer, comm.rank, optimizer.steps + 1)
            assert time.monotonic() < deadline_s
        optimizer.flush()
        return survival.joined, optimizer.line, values(model), loss_of(model, 0, 0).item()

    found = run_threads(3, work, hosts="1+1+1", fault_tolerant=True, respawn=True)
    assert [joined for joined, *_ in found] == [False, False, True]
    for _, line, params, loss in found:
        assert line == found[0][1] and torch.equal(params, found[0][2])
        assert loss < loss_of(start(localsgd.solo(), {}, AdamW, nn.BatchNorm1d(8))[0], 0, 0)


def test_sync_batch_norm_without_torch_distributed_is_refused_unless_it_is_frozen_or_alone():
    def work(comm, is_training):
        model, optimizer = start(comm, {}, SGD, nn.SyncBatchNorm(8).train(is_training))
        train(model, optimizer, comm.rank, 1)
        return optimizer.steps

    with pytest.raises(ValueError, match=r"SyncBatchNorm needs torch\.distributed"):
        run_threads(2, work, True)
    assert run_threads(2, work, False) == [1, 1] and run_threads(1, work, True) == [1]


def test_the_class_for_numpy_names_the_one_for_torch():
    with pytest.raises(TypeError, match="from localsgd.torch import AutoSGD"):
        localsgd.AutoSGD(SGD(nn.Linear(1, 1).parameters()))


def test_zero_grad_works_with_an_optimizer_that_takes_no_argument():
    class Fused(SGD):
        def zero_grad(self):
            super().zero_grad()

    model, optimizer = start(localsgd.solo(), {}, Fused)
    train(model, optimizer, 0, 1)
    optimizer.zero_grad()
    assert model[0].weight.grad is None


@pytest.mark.long
@pytest.mark.parametrize(("settings", "remedy"), [({}, "no_sync"), ({0: SLOW}, "skip_step")])
def test_a_worker_that_waits_in_vain_names_the_remedy(settings, remedy):
    has_ended = threading.Event()

    def work(comm):
        model, optimizer = start(comm, settings)
        train(model, optimizer, comm.rank, 3)
        if comm.rank == 1:
            # As in a collective of torch.distributed.
            has_ended.wait(WAIT_S)
            return
        try:
            with pytest.raises(RankFailure, match=remedy):
                train(model, optimizer, 0, 4)
        finally:
            has_ended.set()

    run_threads(2, work, deadline_s=5)


def test_a_first_step_that_turns_local_within_its_closure_has_the_lower_rate():
    def work(comm):
        model = torch.nn.Linear(256, 256, bias=False)
        torch.nn.init.zeros_(model.weight)
        optimizer = AutoSGD(
            torch.optim.Adam(model.parameters(), lr=1), model=model, comm=comm, synchronous=False
        )
        optimizer.step(lambda: model(torch.ones(256)).sum().backward())
        return optimizer.setting.lr_factor, model.weight[0, 0].item()

    run = simulate(work, workers=2, network="wan=1Mbit/s,1ms", step_time_s=0.02)
    for factor, weight in run.results:
        assert factor < 0.9
        # Adam's first step has the length of its learning rate.
        assert weight == pytest.approx(-factor)
