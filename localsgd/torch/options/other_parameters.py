"""The stage that warns if a model's parameters change although no training averages them."""

from __future__ import annotations

import warnings
from collections.abc import Callable, Iterable, Set
from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING

from torch import Tensor
from torch.nn import Module

from localsgd.checks import caller_level
from localsgd.core.stages import Calls, followed

if TYPE_CHECKING:
    from localsgd.torch.optimizer import PostLocalSGDOptimizer


class OtherParameters:
    """Watches the parameters that a training lacks, also frozen ones, until it has warned.

    Another optimizer may step after this one, so a round at the first step does not count. After
    the first round, a parameter must change in two periods in a row, which a load does not.
    """

    def __init__(
        self,
        models: Iterable[Module],
        own: Set[Tensor],
        step: int,
        averaged: Callable[[], Set[Tensor]],
    ) -> None:
        """``step``: the steps so far. ``averaged``: returns the parameters of all trainings."""
        self._first_step = step + 1
        self._averaged = averaged
        self._params = {
            name: param
            for model in models
            for name, param in model.named_parameters()
            if param not in own
        }
        self._versions = self._trainable_versions()
        # The names that would count if they change in this period.
        self._suspects = set(self._params)

    def _trainable_versions(self) -> dict[str, int]:
        return {name: param._version for name, param in self._params.items() if param.requires_grad}

    def __call__(self, training: PostLocalSGDOptimizer, calls: Calls) -> Calls:
        check = partial(self._check, training)
        return replace(
            calls,
            count=followed(calls.count, check),
            sit_out=followed(calls.sit_out, check),
            flush=followed(calls.flush, check),
        )

    def _check(self, training: PostLocalSGDOptimizer, had_round: object) -> None:
        if not had_round or training.averager.step <= self._first_step:
            return
        # A stage averages the gradients of the whole model.
        if training.gradients is not None and training.averager.rule.policy.averages_gradients:
            return
        before = self._versions
        self._versions = now = self._trainable_versions()
        changed = [name for name in now if before.get(name, now[name]) != now[name]]
        names = [name for name in changed if name in self._suspects]
        self._suspects = set(changed)
        averaged = self._averaged() if names else ()
        for name in [name for name in names if self._params[name] in averaged]:
            names.remove(name)
            del self._params[name]
        if names or not self._params:
            training._stages.detach("other_parameters")
        if names:
            more = f" and {len(names) - 1} more" if len(names) > 1 else ""
            warnings.warn(
                f"parameter {names[0]!r}{more} changed during training, but no round averages it, "
                "so workers drift apart: pass all optimizers, as in DiLoCo([muon, adamw], ...)",
                stacklevel=caller_level(),
            )
