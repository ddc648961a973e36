"""``SharingCheck``: refuses trainings that take turns with the same parameters or averager."""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING, Any

from localsgd.checks import Uses, check_turns, later_uses
from localsgd.core.averager import ModelAverager
from localsgd.core.stages import Calls, preceded

if TYPE_CHECKING:
    from localsgd.core.optimizer import PostLocalSGDOptimizer

_REMEDY = (
    "for one model, pass its optimizers as a list to one training. For two, make one Arena for "
    "each optimizer, since rounds average all of an Arena, and give no parameter to two optimizers"
)


class SharingCheck:
    """The stage that checks a numpy training before its steps, and then lets it begin."""

    def __init__(self, averager: object) -> None:
        self._takes_means = not isinstance(averager, ModelAverager) or averager.rule.begun

    def __call__(self, training: PostLocalSGDOptimizer, calls: Calls) -> Calls:
        optim = training.optim
        core = training._core
        own = training._own_optimizer
        needs_each_step = own is None or not own.begins_once(core)
        # The ``Uses.version`` and the model with which the check has last passed.
        checked: tuple[object, object] | None = None
        # The ``Uses.version`` during which ``prepare`` has nothing to do.
        prepared_for: object = None

        def prepare() -> None:
            nonlocal checked, prepared_for
            version = Uses.version
            model = tuple(optim.arenas) if own is None else id(optim)
            if checked != (version, model) and self._check(optim, core, model):
                checked = version, model
                prepared_for = None if needs_each_step else version
            calls.begin()

        def step(*args: Any, **kwargs: Any) -> Any:
            if prepared_for is not Uses.version:
                prepare()
            return calls.step(*args, **kwargs)

        return replace(calls, step=step, skip=preceded(prepare, calls.skip))

    def _check(self, optim: Any, core: ModelAverager | None, model: object) -> bool:
        """Raises ValueError, or returns whether this holds until another training begins."""
        arenas = getattr(optim, "arenas", ())
        averaged = {arena: arena for arena in arenas}
        check_turns(self, averaged, takes_means=self._takes_means, remedy=_REMEDY)
        if core is None or all(other == model for other in later_uses(core, self, model)):
            return True
        if core.period != 1:
            raise ValueError(
                "each training must have its own averager, which counts its steps, got one "
                f"for two models: {core!r}"
            )
        return False
