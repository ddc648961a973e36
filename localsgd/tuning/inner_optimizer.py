"""The inner optimizer: its kind, and the changes that a setting makes to it during its step.

Closures, schedulers, loggers and checkpoints see the program's own values.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from functools import cache
from itertools import chain, repeat
from numbers import Real
from operator import itemgetter
from typing import Any, NamedTuple

from localsgd.tuning.adam_state import FIRST_MOMENT, SECOND_MOMENT, scale
from localsgd.tuning.forecast import Trainee
from localsgd.tuning.hyperparameters import BETA1, USUAL_MOMENTUM, Inner
from localsgd.tuning.setting import Setting, lowered

# PyTorch's default. A longer memory would not follow the gradients as they shrink.
_MOST_BETA2 = 0.999
# The rule needs a momentum that fades.
_MOST_MOMENTUM = 0.9999
# Not Adafactor, whose steps grow with the weights: with outer momentum its loss was a fifth higher.
_LIKE_ADAM = ("Adam", "RMSprop")
# These find their own rate or average their steps, and outer momentum would interfere.
_ON_THEIR_OWN = ("ScheduleFree", "DAdapt", "Prodigy")
# What the entries of "betas" are, by a part of the class's name. bitsandbytes uses that key for all
# its optimizers. In other classes they are Adam's.
_BETAS = {"RMSprop": ("beta2",), "SGD": ("momentum",), "Lion": (), "LARS": (), "Adagrad": ()}
_ADAMS_BETAS = ("beta1", "beta2")
# The keys of groups without "betas".
_KEYS = {"beta2": "alpha", "momentum": "momentum"}
# The states of optax's transformations.
_OPTAX_ADAM = {"ScaleByAdamState", "ScaleByAmsgradState", "ScaleByRmsState", "FactoredState"}
_OPTAX_SGD = {"TraceState"}
_OPTAX_NEUTRAL = {
    *("EmptyState", "ScaleByScheduleState", "MaskedState", "MaskedNode", "PartitionState"),
    *("InjectHyperparamsState", "InjectStatefulHyperparamsState", "WrappedScheduleState"),
    *("ApplyIfFiniteState", "WeightDecaySchedule"),
}


def _by_class[T](function: Callable[[type], T]) -> Callable[[type], T]:
    """``cache``, for which mypy does not take classes as hashable."""
    return cache(function)


def kind_of(optimizers: Sequence[Any]) -> Inner:
    """By the names of the classes, so that it also knows those of other libraries."""
    kinds = {_kind_of(each) for each in optimizers}
    if kinds == {"muon", "adam"}:
        return "muon"
    return kinds.pop() if len(kinds) == 1 else "other"


def trainee_of(optimizers: Sequence[Any], *, may_take_turns: bool = False) -> Trainee:
    """What the rule needs to know of these optimizers.

    Args:
        may_take_turns: whether the program steps each on its own. Several may then be opponents, as
            in a GAN, unless one is Muon. Outer momentum would make them circle.
    """
    groups = [(each, group) for each in optimizers for group in each.param_groups]
    momentum = max((_momentum_of(each, group) for each, group in groups), default=USUAL_MOMENTUM)
    kind = kind_of(optimizers)
    if may_take_turns and len(optimizers) > 1 and kind != "muon":
        kind = "other"
    # optax hides its momentum, and groups with different momenta may share a rate that is a tensor.
    is_fixed = kind == "sgd" and not all(isinstance(group.get("lr"), Real) for _, group in groups)
    has_sgd = "sgd" in map(_kind_of, optimizers)
    return Trainee(
        kind,
        momentum=momentum,
        has_fixed_momentum=is_fixed,
        has_sgd=has_sgd,
        needs_exact_gradients=any("BFGS" in _names_of(type(each)) for each in optimizers),
    )


def _momentum_of(optim: object, group: Mapping[str, Any]) -> float:
    """At least the usual one, to which a schedule may raise it, unless it is known to be low."""
    found = (_decay_rate(optim, group, meaning) for meaning in ("beta1", "momentum"))
    known = [float(value) for value in found if isinstance(value, Real) or hasattr(value, "item")]
    names = _names_of(type(optim))
    # Muon's steps have a fixed length, so its own momentum cannot make them grow.
    if "Muon" in names or "Optax" in names:
        return USUAL_MOMENTUM
    if not known:
        may_have_one = any(re.search("momentum|beta(?!2)", str(key)) for key in group)
        return USUAL_MOMENTUM if may_have_one else 0.0
    momentum = min(max(known), _MOST_MOMENTUM)
    return momentum if momentum <= BETA1 else max(momentum, USUAL_MOMENTUM)


def value_bytes_of(optim: Any) -> int:
    """2 if most trained values have 16 bits, otherwise 4."""
    if hasattr(optim, "arenas"):
        sizes = [(arena.layout.count, arena.dtype.itemsize) for arena in optim.arenas]
    else:
        params = (param for group in optim.param_groups for param in group["params"])
        sizes = [(param.numel(), param.element_size()) for param in params if param.requires_grad]
    return 2 if sum(count if size == 2 else -count for count, size in sizes) > 0 else 4


def _kind_of(optimizer: Any) -> Inner:
    classes = [it.__name__ for it in type(optimizer).__mro__]
    names, groups = " ".join(classes), optimizer.param_groups
    if "Optax" in classes:
        return _kind_of_optax(optimizer.state["optax"])
    if any(it in names for it in _ON_THEIR_OWN) or any(it.get("lr") is None for it in groups):
        return "other"
    if "Muon" in names:
        return "muon"
    if any(it in names for it in _LIKE_ADAM):
        if any(_has_other_momentum(optimizer, group) for group in groups):
            return "other"
        # A program lowers beta1 this far where momentum harms, as in GANs.
        firsts = (_decay_rate(optimizer, group, "beta1") for group in groups)
        return "other" if any(it is not None and it <= BETA1 for it in firsts) else "adam"
    return "sgd" if {"SGD", "FusedSGD", "SGD8bit", "SGD32bit"} & set(classes) else "other"


def _has_other_momentum(optim: object, group: Mapping[str, Any]) -> bool:
    """Whether a group has momentum that ``beta1`` of a setting does not limit."""
    further_betas = (group.get("betas") or ())[len(_betas_of(type(optim))) :]
    return any((group.get("momentum"), group.get("beta1"), *further_betas))


@_by_class
def _names_of(kind: type) -> str:
    """Those of a class and of its bases."""
    return " ".join(base.__name__ for base in kind.__mro__)


@_by_class
def _betas_of(kind: type) -> tuple[str, ...]:
    """The meanings of the first entries of "betas"."""
    names = _names_of(kind)
    others = (meanings for name, meanings in _BETAS.items() if name in names)
    return _ADAMS_BETAS if "Adam" in names else next(others, _ADAMS_BETAS)


def _decay_rate(optim: object, group: Mapping[str, Any], meaning: str) -> Any:
    """A group's "beta1", "beta2" or "momentum", wherever it keeps that; None if it has none."""
    if "betas" in group and meaning in (meanings := _betas_of(type(optim))):
        return group["betas"][meanings.index(meaning)]
    return None if "betas" in group and meaning == "beta2" else group.get(_KEYS.get(meaning, ""))


def _kind_of_optax(state: Any) -> Inner:
    found = set(_states_in(state)) - _OPTAX_NEUTRAL
    if found and found <= _OPTAX_SGD:
        return "sgd"
    return "optax" if found and found <= {*_OPTAX_ADAM, *_OPTAX_SGD, "MuonState"} else "other"


def _states_in(tree: Any) -> Iterator[str]:
    """The classes of all named tuples of optax in a state."""
    if type(tree).__module__.startswith("optax"):
        yield type(tree).__name__
    if isinstance(tree, tuple | list | Mapping):
        for child in tree.values() if isinstance(tree, Mapping) else tree:
            yield from _states_in(child)


def changes_in_words(setting: Setting) -> str:
    """Sentences on how local steps change the optimizer, with a space after each.

    >>> changes_in_words(Setting(8, lr_factor=0.5))
    'Inside optimizer.step(), the learning rate is multiplied by 0.5. '
    """
    if setting.period is None:
        return ""
    changes = []
    if setting.lr_factor != 1:
        recovery = " (by up to 1 as it falls)" if setting.lr_recovery else ""
        changes.append(f"the learning rate is multiplied by {setting.lr_factor:g}{recovery}")
    for name, limit in (("beta1", setting.beta1), ("momentum", setting.sgd_momentum)):
        if limit is not None and setting.beta_power != 1:
            lower = lowered(USUAL_MOMENTUM, limit, setting.beta_power)
            changes.append(f"{name} is lowered ({USUAL_MOMENTUM} would become {lower:.2g})")
    if setting.beta2_root != 1:
        raised = _root(0.99, setting.beta2_root)
        changes.append(f"beta2 is raised (0.99 would become {raised:.3g})")
    if setting.decay_factor != 1:
        changes.append(f"decoupled weight decay is multiplied by {setting.decay_factor:g}")
    words = "Learning rate, betas and weight decay stay as they are. "
    if changes:
        words = f"Inside optimizer.step(), {'; '.join(changes)}. "
    if setting.outer_momentum:
        words += f"Rounds add an outer momentum of {setting.outer_momentum:g}. "
    return words


class Damping:
    """Applies a setting's changes of rate, betas and weight decay to an optimizer.

    Attributes:
        peaks: the highest learning rate that each group has had; 0 if it is no plain number.
    """

    # The keys of groups that the optimizer writes in its step, and that therefore stay its own.
    _written: frozenset[str] = frozenset()

    def __init__(self) -> None:
        self.peaks: Sequence[float] = []
        self._originals: list[tuple[dict[str, Any], str, Any, Any]] = []
        self._rates: list[tuple[Any, Any]] = []
        self._applied: tuple[Any, Setting] | None = None

    @contextmanager
    def applied(self, optim: Any, setting: Setting) -> Iterator[None]:
        """A block in which the optimizer has the setting's values."""
        try:
            self._apply(optim, setting)
            yield
        finally:
            self._undo()

    @contextmanager
    def suspended(self, setting_for: Callable[[Any], Setting] | None = None) -> Iterator[None]:
        """A block within ``applied`` in which it has the program's values, which may change.

        Args:
            setting_for: returns the optimizer's setting after the block, if that may change too.
        """
        applied = self._applied
        self._undo()
        try:
            yield
        finally:
            if applied is not None:
                optim, setting = applied
                self._apply(optim, setting if setting_for is None else setting_for(optim))

    def record_rates(self, optim: Any) -> list[tuple[Any, dict[str, Any], float]]:
        """Updates ``peaks``; returns each group with its optimizer and its rate."""
        optimizers = getattr(optim, "optimizers", [optim])
        found = [(each, it, _rate_of(each, it)) for each in optimizers for it in each.param_groups]
        self.peaks = [*map(max, map(itemgetter(2), found), chain(self.peaks, repeat(0.0)))]
        return found

    def _apply(self, optim: Any, setting: Setting) -> None:
        self._applied = optim, setting
        for (each, group, rate), peak in zip(self.record_rates(optim), self.peaks, strict=True):
            if setting.compensated and _is_private(optim, group):
                continue
            self._scale_rate(each, group, setting.lr_factor_at(rate, peak))
            self._change(each, group, setting)

    def _scale_rate(self, optim: Any, group: dict[str, Any], factor: float) -> None:
        if factor != 1 and hasattr(group.get("lr"), "mul_"):
            # Captured graphs hold the address of a tensor, and groups may share one.
            if all(group["lr"] is not rate for rate, _ in self._rates):
                self._rates.append((group["lr"], group["lr"].clone()))
                group["lr"].mul_(factor)
        elif factor != 1 and "lr" in group:
            self._replace(group, "lr", group["lr"] * factor)
        elif factor != 1 and not hasattr(optim, "update_scale"):
            raise ValueError(
                f'a setting with lr_factor needs an optimizer whose groups have "lr", got '
                f"{type(optim).__name__}: leave lr_factor out"
            )
        elif factor != 1:
            # optax has its rate inside the transformation, so ``Optax`` scales the updates.
            self._replace(vars(optim), "update_scale", optim.update_scale * factor)

    def _change(self, optim: Any, group: dict[str, Any], setting: Setting) -> None:
        limit = setting.sgd_momentum
        momentum = 0 if limit is None else _decay_rate(optim, group, "momentum") or 0
        # A rate that is a tensor may be shared by groups with different momenta.
        if limit is not None and limit < momentum < 1 and isinstance(group.get("lr"), Real):
            lower = lowered(float(momentum), limit, setting.beta_power)
            self._replace_decay_rate(optim, group, "momentum", lower)
            self._replace(group, "lr", float(group["lr"]) * (1 - lower) / (1 - momentum))
        if setting.beta1 is not None and (first := _decay_rate(optim, group, "beta1")) is not None:
            lower = lowered(first, setting.beta1, setting.beta_power)
            self._replace_decay_rate(optim, group, "beta1", lower)
        if setting.beta2_root != 1 and (second := _decay_rate(optim, group, "beta2")) is not None:
            self._replace_decay_rate(optim, group, "beta2", _root(second, setting.beta2_root))
        if setting.decay_factor != 1 and group.get("weight_decay") and _is_decoupled(optim, group):
            self._replace(group, "weight_decay", group["weight_decay"] * setting.decay_factor)

    def _undo(self) -> None:
        self._applied = None
        while self._rates:
            rate, value = self._rates.pop()
            rate.copy_(value)
        while self._originals:
            group, key, original, value = self._originals.pop()
            if group[key] is value:
                group[key] = original
            else:
                self._written |= {key}

    def _replace_decay_rate(
        self, optim: Any, group: dict[str, Any], meaning: str, value: Any
    ) -> None:
        if "betas" in group and meaning in (meanings := _betas_of(type(optim))):
            betas = [*group["betas"]]
            betas[meanings.index(meaning)] = value
            self._replace(group, "betas", tuple(betas))
        else:
            self._replace(group, _KEYS[meaning], value)

    def _replace(self, group: dict[str, Any], key: str, value: Any) -> None:
        if key not in self._written:
            self._originals.append((group, key, group[key], value))
            group[key] = value


class BiasCorrection:
    """Keeps the length of Adam's steps when a setting changes its betas.

    After t steps, Adam divides a moment by 1 - beta^t, which assumes that beta was always the same.
    So the moment is multiplied by (1 - new^t) / (1 - old^t).

    Attributes:
        last: the first two, or all, of the ``_BetaChanges`` of the last step's setting; None if
            they are unknown.
    """

    def __init__(self) -> None:
        self.last: list[Any] | None = [None, 1]

    def follow(self, optim: Any, setting: Setting) -> None:
        """Call it before each step, while the optimizer has the program's betas."""
        last, self.last = self.last, [setting.beta1, setting.beta2_root]
        if setting.beta_power is not None or setting.compensated:
            self.last += [setting.beta_power, setting.compensated]
        # The error of another beta1 alone fades in a few steps, and printed lines repeat it.
        if last is None or last[1] == setting.beta2_root:
            return
        for each in getattr(optim, "optimizers", [optim]):
            for group in each.param_groups:
                if _corrects_bias(each, group):
                    old = _BetaChanges(*last).betas_of(optim, group)
                    new = _BetaChanges(*self.last).betas_of(optim, group)
                    for param in group["params"]:
                        _rescale(each.state.get(param, {}), group, old, new)


def _corrects_bias(optim: Any, group: Mapping[str, Any]) -> bool:
    is_adam = "Adam" in _names_of(type(optim)) and "betas" in group
    return is_adam and bool(group.get("bias_correction", group.get("correct_bias", True)))


class _BetaChanges(NamedTuple):
    """The attributes of a setting that decide Adam's betas."""

    beta1: float | None
    beta2_root: int
    beta_power: float | None = None
    compensated: bool = False

    def betas_of(self, optim: Any, group: Mapping[str, Any]) -> tuple[float, float]:
        first, second = map(float, group["betas"][:2])
        if self.compensated and _is_private(optim, group):
            return first, second
        if self.beta1 is not None:
            first = lowered(first, self.beta1, self.beta_power)
        return first, _root(second, self.beta2_root)


def _is_private(optim: Any, group: Mapping[str, Any]) -> bool:
    """Whether rounds share none of a group's parameters, which only happens under ``wrap``."""
    return hasattr(optim, "shares") and not any(map(optim.shares, group["params"]))


def _rescale(
    state: dict[str, Any], group: Mapping[str, Any], old: Sequence[float], new: Sequence[float]
) -> None:
    if not state:
        return
    # apex counts steps by group.
    steps = float(state.get("step", group.get("step", 0)))
    for keys, before, after in zip((FIRST_MOMENT, SECOND_MOMENT), old, new, strict=True):
        # NAdam corrects its first moment by the product of the betas that it has used.
        if steps and before != after and not (keys is FIRST_MOMENT and "mu_product" in state):
            scale(state, keys, (1 - after**steps) / (1 - before**steps))


def _rate_of(optim: object, group: Mapping[str, Any]) -> float:
    """A group's learning rate; 0 if it has none, or reading it may wait for a device."""
    rate = group.get("lr")
    # torchao turns every rate into a tensor on the CPU.
    is_on_host = isinstance(rate, (float, Real)) or "_AdamBase" in _names_of(type(optim))
    return float(group["lr"]) if is_on_host else 0.0


def _root(beta2: Any, root: int) -> Any:
    """A beta2 whose mean remembers ``root`` times as many steps, within the limit."""
    return max(beta2, min(beta2 ** (1 / root), _MOST_BETA2 + 0 * beta2))


def _is_decoupled(optim: Any, group: Mapping[str, Any]) -> bool:
    """Whether the weight decay shrinks the parameters itself, and is no part of the gradient."""
    by_name = any(it in _names_of(type(optim)) for it in ("AdamW", "Muon", "Adafactor"))
    # Every Adam of bitsandbytes is an AdamW.
    by_name |= getattr(optim, "optimizer_name", None) == "adam"
    return by_name or bool(group.get("decoupled_weight_decay") or getattr(optim, "adam_w_mode", 0))
