"""Refuses an optimizer that undoes rounds, since the workers would never learn from each other."""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING, Any

from torch import Tensor
from torch.optim import Optimizer

from localsgd.core.options.several_optimizers import optimizers_in
from localsgd.core.stages import Calls
from localsgd.torch.distributed import outside_modes
from localsgd.torch.inspection.optimizer_tensors import comparable, keeps_copy, params_in_order
from localsgd.torch.inspection.round_check import RoundCheck, Step
from localsgd.torch.inspection.sampling import Sampler, sample_gradients
from localsgd.torch.model import local_of
from localsgd.tuning.tested import is_tested

if TYPE_CHECKING:
    from localsgd.torch.optimizer import PostLocalSGDOptimizer

_STAGE = "kept_rounds"
# A finding needs three in a row, and a round may average only some of the parameters.
_CHECKED_ROUNDS = 32


def refuse_undone_rounds(training: PostLocalSGDOptimizer) -> None:
    """Raises TypeError if its optimizer is known to undo rounds, and watches an untested one."""
    optimizers = optimizers_in(training.optim)
    for optim in optimizers:
        # It pulls the weights back too slowly for a sample to prove it.
        is_madgrad = any(kind.__name__.endswith("MADGRAD") for kind in type(optim).__mro__)
        if is_madgrad and any(group.get("momentum") for group in optim.param_groups):
            raise _refusal(f"{type(optim).__name__} with momentum")
    if not all(map(is_tested, optimizers)):
        training._stages.attach(_STAGE, _seek_copy)


def _refusal(name: str) -> TypeError:
    return TypeError(
        f"optim must keep the result of a round, got {name}, which pulls the weights back to its "
        'own copy: pass state="reset", or use AutoSGD'
    )


def _seek_copy(training: PostLocalSGDOptimizer, calls: Calls) -> Calls:
    """The stage until the first round, by which the optimizer has made its state."""

    def count() -> object:
        if had_round := calls.count():
            training._stages.detach(_STAGE)
            for optim in optimizers_in(training.optim):
                if not is_tested(optim) and keeps_copy(optim):
                    training._stages.attach(_STAGE, _Watch(optim))
        return had_round

    return replace(calls, count=count)


class _Watch:
    """The stage that checks whether the steps after the next rounds return to the old weights."""

    @outside_modes()
    def __init__(self, optim: Optimizer) -> None:
        self._name = type(optim).__name__
        self._params = [param for param in params_in_order(optim) if comparable([local_of(param)])]
        self._sampler = Sampler([*map(local_of, self._params)])
        sample = self._sample()
        self._check = RoundCheck(self._sampler, sample, has_peers=False)
        self._last_step = Step(sample, sample, sample, sample)
        self._before = sample
        self._had_round = False
        self._checked_rounds = 0

    def __call__(self, training: PostLocalSGDOptimizer, calls: Calls) -> Calls:
        def step(*args: Any) -> Any:
            self._before = self._sample()
            return calls.step(*args)

        def count() -> object:
            stepped = self._sample()
            had_round = calls.count()
            this_step = Step(self._last_step.end, self._before, stepped, self._sample())
            if self._had_round:
                self._require_kept(this_step)
            self._last_step = this_step
            self._had_round = bool(had_round)
            if self._checked_rounds == _CHECKED_ROUNDS:
                training._stages.detach(_STAGE)
            return had_round

        return replace(calls, step=step, count=count)

    @outside_modes()
    def _sample(self) -> Tensor:
        return self._sampler.of_weights([*map(local_of, self._params)])

    @outside_modes()
    def _require_kept(self, following: Step) -> None:
        self._checked_rounds += 1
        gradient = sample_gradients(self._sampler, self._params)
        self._check.judge(self._last_step, following, gradient)
        if self._check.findings().undone.any():
            raise _refusal(self._name)
