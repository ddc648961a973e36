"""Finds out whether an optimizer can take local steps, by trying a small copy of it.

It cannot if it communicates, since it then assumes equal gradients on all ranks. Nor can it if it
computes the weights from its own state, which would undo every round.
"""

from __future__ import annotations

import random
import warnings
from collections.abc import Mapping
from copy import copy
from enum import Enum
from inspect import ismethod, ismodule, signature, unwrap
from types import MethodType, SimpleNamespace
from typing import Any

import torch
from torch import Tensor, nn
from torch.optim import Optimizer
from torch.utils._python_dispatch import TorchDispatchMode

from localsgd.torch.arrays import local_of
from localsgd.torch.comm import outside_modes
from localsgd.torch.device import default_generators
from localsgd.torch.training.state import is_schedule_free

# Some optimizers return to their own weights gradually, or every few steps.
_STEPS_BEFORE, _STEPS_AFTER = 6, 12
# This share of a change to the weights must remain after these.
_LEAST_KEPT = 0.7
# Larger parameters are tried in a small shape, and other large tensors not at all.
_MOST_VALUES, _SMALL_SIDE = 1 << 20, 64
_MOST_DEPTH = 8


def obstacle_in(optimizer: Optimizer, *, is_strict: bool = True) -> str:
    """Why an optimizer needs equal gradients on all workers; empty if it does not.

    Changes nothing, and is not collective. With ``is_strict``, a failed trial is a reason, too.
    """
    kind = type(optimizer)
    if kind.__module__.startswith("torch.optim."):
        return ""
    try:
        with (
            outside_modes(),
            warnings.catch_warnings(),
            torch.compiler.set_stance("force_eager"),
            _NoCollectives(),  # type: ignore[no-untyped-call]
        ):
            warnings.simplefilter("ignore")
            try:
                kept = _kept(optimizer, has_state=False)
            except (KeyError, AttributeError):
                # Some make their state only in their constructor or their first step.
                kept = _kept(optimizer, has_state=True)
    except _Communicates:
        return f"{kind.__name__} communicates in its step: use its version for a single device"
    # It is someone else's code, outside of its program.
    except Exception as error:
        if not is_strict:
            return ""
        return (
            f"a trial of {kind.__name__} with local steps has failed ({error!r}): use an optimizer "
            "of torch.optim, or pass --settings if you know that it only adds updates"
        )
    if kept < _LEAST_KEPT and not is_schedule_free(optimizer):
        return (
            f"{kind.__name__} computes the weights from its own state, which would undo every "
            "round: use an optimizer that adds updates, such as AdamW without master weights"
        )
    return ""


def _kept(optimizer: Optimizer, *, has_state: bool) -> float:
    """The share of a change to the weights that remains after some steps."""
    copies = _Copy(optimizer, has_state=has_state), _Copy(optimizer, has_state=has_state)
    ends = zip(copies[0].trained(shifts=False), copies[1].trained(shifts=True), strict=True)
    return min(shifted - plain for plain, shifted in ends)


class _Communicates(BaseException):
    """No ``Exception``, so that an optimizer does not catch it."""


class _NoCollectives(TorchDispatchMode):  # type: ignore[no-untyped-call]
    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        if "c10d" in func.namespace:
            raise _Communicates
        return func(*args, **(kwargs or {}))


class _Copy:
    """An optimizer with one parameter of each group, which cannot reach the program's tensors."""

    def __init__(self, optimizer: Optimizer, *, has_state: bool) -> None:
        groups = [group["params"] for group in optimizer.param_groups]
        # By the id of an object, its copy.
        self._copies: dict[int, Any] = {}
        self._left_out = {id(param) for params in groups for param in params}
        self._params: list[Tensor] = []
        for params in groups:
            usable = (it for it in params if it.requires_grad and local_of(it).numel())
            # The rounding of a single value would say little.
            chosen = min(usable, key=lambda it: (it.numel() < 16, it.numel()), default=None)
            if chosen is not None:
                self._add(chosen)
                if chosen in optimizer.state and (not has_state or chosen.numel() > _MOST_VALUES):
                    self._copies[id(optimizer.state[chosen])] = {}
        self._optimizer = self._copied(optimizer, 0)
        for group in self._optimizer.param_groups:
            if group.get("weight_decay"):
                group["weight_decay"] = 0.0

    def _add(self, param: Tensor) -> None:
        values = local_of(param).detach()
        if values.numel() > _MOST_VALUES:
            values = values[(slice(_SMALL_SIDE),) * values.dim()]
        self._copies[id(param)] = own = nn.Parameter(values.clone())
        self._left_out.discard(id(param))
        vars(own).update(self._copied(vars(param), _MOST_DEPTH - 1))
        self._params.append(own)

    def trained(self, *, shifts: bool) -> list[float]:
        """Takes steps; returns where each parameter ends, in units of the shift between them."""
        generators: list[Any] = [torch.default_generator, *default_generators(self._params)]
        states, of_python = [it.get_state() for it in generators], random.getstate()
        try:
            shifts_by = [_noise(it).sgn() * it.abs().mean().clamp(min=0.1) for it in self._params]
            for step in range(_STEPS_BEFORE + _STEPS_AFTER):
                for param, shift in zip(self._params, shifts_by, strict=True):
                    if shifts and step == _STEPS_BEFORE:
                        param.add_(shift)
                self._step()
        finally:
            random.setstate(of_python)
            for generator, state in zip(generators, states, strict=True):
                generator.set_state(state)
        pairs = zip(self._params, shifts_by, strict=True)
        return [float((it / shift).real.float().mean()) for it, shift in pairs] or [float(shifts)]

    def _step(self) -> None:
        def closure() -> Tensor:
            for param in self._params:
                param.grad = 0.01 * _noise(param)
            return torch.ones(())

        step = unwrap(type(self._optimizer).step)
        closure()
        step(self._optimizer, *[closure] * ("closure" in signature(step).parameters))

    def _copied(self, value: Any, depth: int) -> Any:
        """A deep copy, with empty modules, and None for large tensors and all that is far away."""
        if id(value) in self._copies:
            return self._copies[id(value)]
        if depth > _MOST_DEPTH:
            return None
        if isinstance(value, nn.Module):
            named = value.named_parameters(recurse=False)
            return SimpleNamespace(**{name: nn.Parameter(torch.empty(0)) for name, _ in named})
        if isinstance(value, Tensor):
            value = local_of(value)
            return value.detach().clone() if value.numel() <= 2 * _MOST_VALUES else None
        if isinstance(value, dict):
            self._copies[id(value)] = own = copy(value)
            own.clear()
            own.update(self._items(value, depth))
            return own
        if type(value) in (list, tuple, set):
            kept = (it for it in value if id(it) not in self._left_out)
            return type(value)(self._copied(it, depth + 1) for it in kept)
        if isinstance(value, torch.Generator):
            return torch.Generator(value.device)
        if ismethod(value):
            return MethodType(value.__func__, self._copied(value.__self__, depth) or object())
        is_constant = callable(value) or ismodule(value) or isinstance(value, Enum)
        if is_constant or not hasattr(value, "__dict__") or value.__new__ is not object.__new__:
            return value
        self._copies[id(value)] = made = object.__new__(type(value))
        attributes = {**vars(value)}
        if isinstance(value, Optimizer):
            # A scheduler's ``step`` and the hooks belong to the program.
            attributes.pop("step", None)
            attributes.update(_optimizer_step_pre_hooks={}, _optimizer_step_post_hooks={})
        vars(made).update(self._items(attributes, depth))
        return made

    def _items(self, mapping: Mapping[Any, Any], depth: int) -> dict[Any, Any]:
        return {
            self._copies.get(id(key), key): self._copied(value, depth + 1)
            for key, value in mapping.items()
            if id(key) not in self._left_out
        }


def _noise(like: Tensor) -> Tensor:
    return torch.randn(like.shape, device="cpu").to(like)
