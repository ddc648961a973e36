"""Stages: how features attach themselves to a ``PostLocalSGDOptimizer``.

A wrapper's ``step()`` makes two calls, ``step`` and ``count``. A stage gets the wrapper's calls and
returns them, with some replaced by functions that do more. One whose feature is off returns them as
they are, and so costs nothing::

    def print_rounds(training, calls):
        def count():
            if had_round := calls.count():
                print("averaged")
            return had_round

        return replace(calls, count=count)

The calls are built again whenever a stage or a part of the wrapper, such as ``rate``, changes. So a
stage can read the parts once, and what it must remember longer belongs in an object.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, replace
from functools import cached_property
from typing import TYPE_CHECKING, Any
from weakref import proxy

from localsgd.data.dependents import COUNTED_STEPS

if TYPE_CHECKING:
    from localsgd.core.optimizer import PostLocalSGDOptimizer

# The order of all stages, from the inside out. It is also the order of their collectives, in which
# a worker that is out of data must follow the others.
INNER_STAGES = (
    "own_optimizer",  # core/options/own_optimizer.py
    "tuning",  # core/options/stages.py
    "safeguards",  # torch/tuning/guarded_rounds.py
    "inner_hooks",  # torch/options/hooks.py
    "first_steps",  # torch/options/first_steps.py
    "writes",  # core/options/writes.py
    "tracking",  # torch/options/tracking.py
    # If a worker is lost, the stages up to here are repeated.
    "survival",  # operations/fault_tolerance/stages.py
)
OUTER_STAGES = (
    "begin",  # core/options/{stages,own_optimizer}.py, torch/options/tracking.py
    "kept_rounds",  # torch/methods/kept_rounds.py
    "other_parameters",  # torch/options/other_parameters.py
    "new_parameters",  # core/options/stages.py
    "left_out",  # core/options/stages.py
    "joining",  # operations/fault_tolerance/stages.py
    "corrections",  # core/options/stages.py
    "gradients",  # core/options/warmup.py
    "announced_writes",  # core/options/writes.py
    # Announces the collectives of the stages up to here.
    "uneven",  # core/options/uneven.py
    "scaler",  # torch/options/scaler.py
    "closure",  # core/options/stages.py, torch/options/closures.py
    "after_mean",  # torch/tuning/auto_sgd.py
    "worker_ranks",  # core/options/stages.py
    "rate",  # core/options/stages.py
    "backward_passes",  # torch/options/synchronous.py
    "before_mean",  # torch/tuning/auto_sgd.py
    "sharing",  # core/refusals/sharing.py
    "checkpointing",  # torch/options/checkpointing.py
    "step_hooks",  # torch/options/hooks.py
    "discards",  # torch/tuning/auto_sgd.py
    "closed",  # below
    "compiler",  # torch/options/compiler.py
)


@dataclass(frozen=True, slots=True)
class Calls:
    """What a wrapper does with its inner optimizer and its averager.

    Attributes:
        step: takes a local step, with the arguments of the wrapper's ``step``.
        skip: takes its place if this worker discards its gradient.
        count: lets the averager count the step and average if due; returns the averager's result.
        sit_out: takes its place if this worker is out of data.
        flush, mean: those of the averager.
        begin: shows the averager the parameters, before a local step changes them.
        hold: runs a collective, again if a worker is lost in it.
        inner_step: ``step`` with only the ``INNER_STAGES``.
    """

    step: Callable[..., Any]
    skip: Callable[[], object]
    count: Callable[[], object]
    sit_out: Callable[[], object]
    flush: Callable[[], object]
    mean: Callable[[], Any]
    begin: Callable[[], object]
    hold: Callable[[Callable[[], Any]], Any]
    inner_step: Callable[..., Any]


# It gets a weak proxy of the wrapper, so that a wrapper is freed with its last reference.
type Stage = Callable[[Any, Calls], Calls]


class Stages:
    """The stages of one wrapper, by their names in the order above."""

    def __init__(self, training: object, stages: dict[str, Stage]) -> None:
        self._training = proxy(training)
        self.attached = stages

    @cached_property
    def calls(self) -> Calls:
        return self.build()

    def build(self) -> Calls:
        calls = self._wrap(_plain_calls(self._training), INNER_STAGES)
        return self._wrap(replace(calls, inner_step=calls.step), OUTER_STAGES)

    def attach(self, name: str, stage: Stage) -> None:
        if name not in INNER_STAGES + OUTER_STAGES:
            raise ValueError(f"a stage must have its place in core/stages.py, got {name!r}")
        self.attached[name] = stage
        self.invalidate()

    def detach(self, name: str) -> None:
        self.attached.pop(name, None)
        self.invalidate()

    def set_part(self, name: str, part: object) -> None:
        """Sets an attribute of the wrapper that stages read."""
        vars(self._training)[name] = part
        self.invalidate()

    def invalidate(self) -> None:
        """Builds the calls again before their next use; a step that has begun keeps its own."""
        vars(self).pop("calls", None)

    def _wrap(self, calls: Calls, names: tuple[str, ...]) -> Calls:
        for name in names:
            if name in self.attached:
                calls = self.attached[name](self._training, calls)
        return calls


def _plain_calls(training: PostLocalSGDOptimizer) -> Calls:
    optim = training.optim
    averager = training.averager
    core = training._core
    params, lazy_params = training._params_for_averager()
    # An averager that the program has written takes only parameters.
    along = (training.along,) if training.along else ()

    def step(*args: Any, **kwargs: Any) -> Any:
        return optim.step(*args, **kwargs)

    def skip() -> None:
        if core is not None:
            core.counting.take_back()
        discard_gradients(optim)

    def count() -> object:
        had_round = averager.average_parameters(lazy_params or params(), *along)
        COUNTED_STEPS.total += 1
        return had_round

    def sit_out() -> object:
        averager.counting.sit_out()
        return averager.average_parameters(params(), *along)

    return Calls(
        step=step,
        skip=skip,
        count=count,
        sit_out=sit_out,
        flush=lambda: averager.flush(params(), *along),
        mean=lambda: averager.mean_of(params()),
        begin=lambda: None,
        hold=lambda work: work(),
        inner_step=step,
    )


def discard_gradients(optim: Any) -> None:
    if hasattr(optim, "zero_grad"):
        optim.zero_grad()


def closed(training: object, calls: Calls) -> Calls:
    """Refuses everything but a flush, which has nothing left to do."""
    refuse = refuse_closed
    return replace(calls, step=refuse, skip=refuse, mean=refuse, flush=lambda: None)


def refuse_closed(*args: object, **kwargs: object) -> None:
    raise ValueError("the training has ended with close(): create another one")


def preceded(action: Callable[[], object], call: Callable[..., Any]) -> Callable[..., Any]:
    """``call``, with ``action()`` before it."""

    def both(*args: Any, **kwargs: Any) -> Any:
        action()
        return call(*args, **kwargs)

    return both


def followed(call: Callable[[], object], action: Callable[[Any], object]) -> Callable[[], object]:
    """``call``, with ``action(result)`` after it."""

    def both() -> object:
        result = call()
        action(result)
        return result

    return both


def uncounted(calls: Calls, when: Callable[..., bool], instead: Callable[..., Any]) -> Calls:
    """If ``when`` is true for the arguments of a step, it calls ``instead`` and is not counted."""
    is_uncounted = False

    def step(*args: Any, **kwargs: Any) -> Any:
        nonlocal is_uncounted
        if not when(*args, **kwargs):
            return calls.step(*args, **kwargs)
        result = instead(*args, **kwargs)
        is_uncounted = True
        return result

    def count() -> object:
        nonlocal is_uncounted
        if not is_uncounted:
            return calls.count()
        is_uncounted = False
        return None

    return replace(calls, step=step, count=count)
