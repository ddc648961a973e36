"""Receives the program's calls of torch; importing this module changes torch's classes.

``startup/sitecustomize.py`` sends the calls that may come first. Each function gets the one of
torch that it stands in for, and then that one's arguments.
"""

from __future__ import annotations

import json
import os
from collections.abc import Callable
from contextlib import ExitStack
from typing import Any
from weakref import WeakKeyDictionary

import torch
import torch.distributed as dist
from torch import nn
from torch.amp.grad_scaler import GradScaler
from torch.distributed.algorithms.join import Join
from torch.nn.parallel import DistributedDataParallel
from torch.optim import Optimizer

from localsgd.comm.log import log
from localsgd.torch import PostLocalSGDOptimizer
from localsgd.torch.comm.interfaces import interface_to_first_host, use_interface
from localsgd.torch.versions import is_older
from localsgd.wrap import ddp, ranks
from localsgd.wrap.job import Job
from localsgd.wrap.messages import say_once, show_line_as_flag
from localsgd.wrap.optimizers import params_of
from localsgd.wrap.outcome import Outcome

Original = Callable[..., Any]


class _Calls:
    """The calls that are in progress.

    Attributes:
        is_stepping: whether an optimizer takes a step, in which it may call others.
        is_scaled: whether a ``GradScaler`` takes a step that has not reached an optimizer yet.
    """

    is_stepping = is_scaled = False


_JOB = Job(json.loads(os.environ["LOCALSGD_WRAP"]))
_OUTCOME = Outcome(_JOB)
_JOINS: WeakKeyDictionary[Join, ExitStack] = WeakKeyDictionary()


def start_group(original: Original, /, *arguments: Any, **named: Any) -> Any:
    # Not by a test with the other ranks, which may not be wrapped.
    use_interface(interface_to_first_host())
    return original(*arguments, **named)


def make_wrapper(original: Original, wrapper: Any, /, *arguments: Any, **named: Any) -> None:
    if dist.is_initialized():
        ranks.announce()
    original(wrapper, *arguments, **named)
    if is_older(ddp.NEWEST_TORCH, torch.__version__):
        say_once(
            f"wrap was tested up to torch {ddp.NEWEST_TORCH}, not with {torch.__version__}: "
            "upgrade localsgd, or check that --settings {} gives the losses of DDP"
        )
    _add(wrapper)


def restore_wrapper(original: Original, wrapper: Any, state: Any) -> None:
    original(wrapper, state)
    ranks.announce()
    _add(wrapper)


def _add(wrapper: DistributedDataParallel) -> None:
    _OUTCOME.record_wrapper()
    _JOB.add_wrapper(wrapper)
    if reason := ddp.obstacle(wrapper):
        _JOB.leave_to_torch(wrapper, reason)


def make_optimizer(original: Original, optimizer: Any, /, *arguments: Any, **named: Any) -> None:
    original(optimizer, *arguments, **named)
    if not isinstance(optimizer, PostLocalSGDOptimizer):
        _JOB.add_optimizer(optimizer)


def _before_forward(wrapper: DistributedDataParallel) -> None:
    if torch.is_grad_enabled():
        _JOB.record_forward(wrapper)


# type: torch does not type it
@torch.compiler.disable  # type: ignore[untyped-decorator]
def backward(original: Original, /, *arguments: Any, **named: Any) -> Any:
    if torch._C._current_graph_task_id() != -1:  # within another pass
        return original(*arguments, **named)
    # No training may be replaced in the middle of its step.
    waiting = _JOB.before_backward() if dist.is_initialized() and not _Calls.is_stepping else []
    _OUTCOME.record_backward(waiting)
    with ExitStack() as stack:
        for training in _JOB.trainings if dist.is_initialized() else ():
            stack.enter_context(training.backward())
        return original(*arguments, **named)


def _step(original: Original, optimizer: Optimizer, /, *arguments: Any, **named: Any) -> Any:
    if _Calls.is_stepping or not dist.is_initialized():
        _OUTCOME.record_step(optimizer)
        return original(optimizer, *arguments, **named)
    is_first = bool(arguments) and callable(arguments[0])
    closure = arguments[0] if is_first else named.get("closure")

    def step(other: Callable[[], Any] | None) -> Any:
        if other is None:
            return original(optimizer, *arguments, **named)
        if is_first:
            return original(optimizer, other, *arguments[1:], **named)
        return original(optimizer, *arguments, **{**named, "closure": other})

    training = _JOB.training_for(optimizer, has_closure=closure is not None)
    is_scaled, _Calls.is_scaled, _Calls.is_stepping = _Calls.is_scaled, False, True
    try:
        if training is None:
            _OUTCOME.record_step(optimizer)
            return step(None)
        return training.step(optimizer, step, closure, is_scaled=is_scaled)
    finally:
        _Calls.is_stepping = False


def _step_scaled(
    original: Original, self: GradScaler, /, optimizer: Optimizer, *arguments: Any, **named: Any
) -> Any:
    """``GradScaler.step``; ``Scales`` finds the scaler on the stack, by the name ``self``."""
    if not self.is_enabled() or _Calls.is_stepping or not dist.is_initialized():
        return original(self, optimizer, *arguments, **named)
    _JOB.scales.find_scaler()
    _Calls.is_scaled = True
    try:
        result, is_skipped = original(self, optimizer, *arguments, **named), _Calls.is_scaled
    finally:
        _Calls.is_scaled = False
    for training in _JOB.trainings if is_skipped else ():
        # The scaler may have got an object that only passes steps on.
        if not training.params.isdisjoint(params_of(optimizer)):
            training.step(optimizer, None, is_scaled=True)
    return result


def _zero_grad(original: Original, owner: Any, /, *arguments: Any, **named: Any) -> Any:
    """That of an optimizer or a module."""
    is_running = dist.is_initialized() and not _Calls.is_stepping
    for training in _JOB.trainings if is_running else ():
        if training.has_unused_gradients:
            params = owner.parameters() if isinstance(owner, nn.Module) else params_of(owner)
            if not training.params.isdisjoint(params):
                training.discard()
    return original(owner, *arguments, **named)


def _enter_join(join: Join) -> None:
    joined = ddp.joined_objects(join)
    wrappers = [it for it in joined if isinstance(it, DistributedDataParallel)]
    if len(joined) > 1:
        for wrapper in wrappers:
            _JOB.leave_to_torch(wrapper, "it is one of several objects in a Join: join only one")
    elif wrappers and (training := _JOB.training_of(wrappers[0])) is not None:
        _JOINS[join] = ExitStack()
        _JOINS[join].enter_context(training.join(divides_by_all=ddp.disable(join)))
    elif wrappers and _JOB.is_waiting(wrappers[0]):
        _JOB.leave_to_torch(wrappers[0], "it has no optimizer in join(): make that first")


def _exit_join(join: Join, *error: Any) -> None:
    if join in _JOINS:
        _JOINS.pop(join).__exit__(*error)


def _intercept() -> None:
    ddp.intercept(ranks.equal_tensors, _before_forward, _enter_join, _exit_join)
    # Each class of optimizers passes its step through this function, to call hooks.
    with_hooks = Optimizer.profile_hook_step
    replacements: dict[tuple[type, str], Any] = {
        (Optimizer, "profile_hook_step"): staticmethod(
            lambda step: ddp.around(with_hooks(step), _step)
        ),
        (Optimizer, "zero_grad"): ddp.around(Optimizer.zero_grad, _zero_grad),
        (nn.Module, "zero_grad"): ddp.around(nn.Module.zero_grad, _zero_grad),
        (GradScaler, "step"): ddp.around(GradScaler.step, _step_scaled),
    }
    for (owner, name), replacement in replacements.items():
        setattr(owner, name, replacement)
    log.addFilter(show_line_as_flag)


_intercept()
