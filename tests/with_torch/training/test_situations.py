"""The table of ``situations.py`` with PyTorch, and the situations that only exist there."""

from __future__ import annotations

import pytest
import torch
from torch import nn
from torch.optim.swa_utils import AveragedModel, get_ema_multi_avg_fn, get_swa_multi_avg_fn

import localsgd.torch as ours
from support.by_hand import ASYNCHRONOUS, METHODS, mean
from support.situations import (
    AVERAGED_STATE,
    SHAPES,
    SITUATIONS,
    Program,
    cells,
    check_cell,
    check_lost_worker,
)
from support.tensor_program import TensorProgram
from with_torch.schedule_free import ScheduleFreeSGD


def a_deep_copy(program):
    """After a layer was unfrozen, and while a round runs in the background."""
    program.freeze("body")
    program.adopt()
    program.start()
    program.train(5)
    program.unfreeze("body")
    program.train(7)
    copied = program.copy(Program.start)
    return program.finish(6) + copied.finish(10)


def with_averaged_state(program):
    return program.wrap(program.optimizer("AdamW", SHAPES, lr=0.01), state="mean")


def a_deep_copy_with_averaged_state(program):
    with_averaged_state(program)
    program.train(6)
    copied = program.copy(with_averaged_state)
    return program.finish(6) + copied.finish(10)


def resuming_after_unfreezing(program):
    program.freeze("body", "b")
    program.adopt()
    program.start()
    program.train(5)
    program.unfreeze("body")
    program.train(7)
    resumed = program.another()
    resumed.adopt()
    resumed.start()
    resumed.load(program.save())
    return resumed.finish(10)


def resuming_with_another_order_in_memory(program):
    """``adopt`` uses the order of the model, and the first step that of the optimizer."""
    program.start(*reversed(SHAPES))
    program.train(10)
    resumed = program.another()
    resumed.adopt()
    resumed.start(*reversed(SHAPES))
    resumed.load(program.save())
    return resumed.finish(10)


def lbfgs(program):
    optimizer = program.wrap(program.optimizer("LBFGS", SHAPES, lr=0.02, max_iter=2))
    for _ in range(9):
        # Curvature from other batches would amplify rounding errors.
        optimizer.optim.state.clear()

        def closure(batch=program.batch()):  # noqa: B008
            optimizer.zero_grad()
            loss = program.loss(batch) + sum(p.square().sum() for p in program.model.parameters())
            loss.backward()
            return loss

        optimizer.step(closure)
    return program.finish()


def sparse_gradients(program):
    optimizer = program.start()
    for step in range(10):
        optimizer.zero_grad()
        rows = torch.tensor([step % 5, program.comm.rank])
        nn.functional.embedding(rows, program.model["head"][0], sparse=True).exp().sum().backward()
        optimizer.step()
    return program.finish()


def scaled_steps(program, optimizer):
    """With clipping; the gradients of one worker overflow once."""
    scaler = torch.amp.GradScaler(program.device.type, init_scale=8.0, enabled=not program.by_hand)
    for step in range(10):
        optimizer.zero_grad()
        overflows = (step, program.comm.rank) == (2, 0)
        scaler.scale(program.loss(program.batch()) * (torch.inf if overflows else 1)).backward()
        scaler.unscale_(optimizer)
        nn.utils.clip_grad_norm_(program.model.parameters(), 1.0, foreach=False)
        if overflows and program.by_hand:
            optimizer.skip_step()
        else:
            scaler.step(optimizer)
        scaler.update()
    return program.finish()


def a_grad_scaler(program):
    return scaled_steps(program, program.start())


def a_grad_scaler_with_averaged_state(program):
    return scaled_steps(program, with_averaged_state(program))


def swa_and_ema(program):
    program.start()
    rules = (get_swa_multi_avg_fn(), get_ema_multi_avg_fn(0.9))
    averages = nn.ModuleList(AveragedModel(program.model, multi_avg_fn=rule) for rule in rules)
    for _ in range(10):
        program.train(1)
        for average in averages:
            average.update_parameters(program.model)
    found, params = program.finish(), list(averages.parameters())
    if program.by_hand:
        of_all = program.training.averager.of_all
        return found + [mean(of_all(param.detach().numpy()), None) for param in params]
    ours.average_parameters(params, program.comm)
    return found + [param.detach().cpu().numpy().copy() for param in params]


def a_scheduler_and_step_hooks(program):
    optimizer, calls = program.start(), []
    hooked = optimizer.optim if program.by_hand else optimizer
    hooked.register_step_pre_hook(lambda optimizer, args, kwargs: calls.append(args[0]))
    hooked.register_step_post_hook(lambda optimizer, args, kwargs: calls.append(optimizer))
    scheduler = torch.optim.lr_scheduler.StepLR(hooked, 3, 0.7)
    for _ in range(10):
        program.train(1)
        scheduler.step()
    assert calls == [hooked] * 20
    return program.finish()


def schedule_free(program):
    inner = ScheduleFreeSGD(program.model.parameters(), lr=0.05)
    optimizer = program.wrap(inner)
    if program.by_hand:
        optimizer.averaged, optimizer = ("z",), inner
    optimizer.train()
    program.finish(10)
    optimizer.eval()
    return program.values()


def a_compiled_step(program):
    optimizer = program.start()
    if not program.by_hand:
        optimizer.step = torch.compile(optimizer.step, backend="eager")
    return program.finish(10)


MEANS = {"LocalSGD", "OverlappedSGD", "post-local", "dynamic", "proportional"}
OF_TORCH = {
    a_deep_copy: dict.fromkeys(ASYNCHRONOUS, "asynchronous training cannot be copied"),
    a_deep_copy_with_averaged_state: AVERAGED_STATE,
    resuming_after_unfreezing: {},
    resuming_with_another_order_in_memory: {},
    lbfgs: {"SCAFFOLD": "must have a torch.optim.SGD"},
    sparse_gradients: {},
    a_grad_scaler: {},
    a_grad_scaler_with_averaged_state: AVERAGED_STATE,
    swa_and_ema: {},
    a_scheduler_and_step_hooks: {},
    schedule_free: dict.fromkeys(
        METHODS.keys() - MEANS - {"sparse", "hierarchical sparse", "low rank"},
        "rounds that take the mean|can only average parameters|must have a torch.optim.SGD",
    ),
    a_compiled_step: {},
}


@pytest.mark.filterwarnings("ignore:torch.compile.optimizer.step. leaves")
@pytest.mark.parametrize("hosts", ["2+1", "1+1", "1"])
@cells({**SITUATIONS, **OF_TORCH})
def test_every_method_is_as_written_out_by_hand_or_refuses(cell, hosts, tmp_path):
    check_cell(TensorProgram, cell, hosts, tmp_path)


def test_scaffold_corrects_for_the_workers_that_remain(tmp_path):
    check_lost_worker(TensorProgram, "SCAFFOLD", tmp_path)
