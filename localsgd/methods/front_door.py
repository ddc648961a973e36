"""The base class of the methods, which combine an inner optimizer with an averager."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any, TypeAlias, TypedDict

from localsgd.arrays import Buffers
from localsgd.averagers import RAISING, Guard, ModelAverager, agreed_schedule
from localsgd.checks import agreed_among, agreed_at_once, refuse_options, workers_of
from localsgd.comm import Codec
from localsgd.comm.contract import Communicator
from localsgd.gradients import GradientStage
from localsgd.lr import Rate
from localsgd.outer import SGD, HasGroups, OuterOptimizer
from localsgd.schedules import every
from localsgd.training import InnerOptimizer, PostLocalSGDOptimizer, State

# An optimizer of localsgd or JAX. The classes of localsgd.torch, which derive from those here, take
# one of torch.
LocalOptimizer: TypeAlias = "InnerOptimizer | HasGroups"
Keywords: TypeAlias = "Mapping[str, Any]"
# Creates the averager of a method; collective. It gets the workers, the options of ``every``, and
# the options ``compress``, ``error_feedback`` and ``guard`` of ``ModelAverager``.
Recipe: TypeAlias = Callable[[Communicator, Keywords, Keywords], ModelAverager]


class Options(TypedDict, total=False):
    """The options of every method; ``LocalSGD`` explains them."""

    synchronous_steps: int
    state: State
    buffers: Any
    compress: Codec | None
    error_feedback: bool
    guard: Guard | None
    comm: Communicator | None
    gradients: Any
    rate: Rate | None
    # Only in localsgd.torch.
    process_group: Any
    warmup_steps: int
    outer_on_device: bool


class FrontDoor(PostLocalSGDOptimizer):
    """The base class of the methods."""

    averager: ModelAverager

    def __init__(
        self,
        optim: LocalOptimizer,
        recipe: Recipe,
        *,
        synchronous_steps: int = 0,
        comm: Communicator | None = None,
        gradients: GradientStage | None = None,
        state: State = "local",
        buffers: Buffers | None = None,
        rate: Rate | None = None,
        compress: Codec | None = None,
        error_feedback: bool = True,
        guard: Guard | None = RAISING,
        **unknown: object,
    ) -> None:
        """Collective; arguments and errors as in ``LocalSGD``."""
        refuse_options(self, unknown, FrontDoor.__init__.__kwdefaults__ or ())
        if not isinstance(optim, InnerOptimizer):
            raise TypeError(f"optim must be an optimizer of localsgd.optim, got {optim!r}")
        if comm is None and optim.arenas:
            comm = optim.arenas[0].comm
        comm = workers_of(comm)
        steps = {"synchronous_steps" if gradients is None else "warmup_steps": synchronous_steps}
        rounds = {"compress": compress, "error_feedback": error_feedback, "guard": guard}
        with agreed_at_once(comm):
            averager = recipe(comm, steps, rounds)
        super().__init__(
            optim, averager, gradients=gradients, state=state, buffers=buffers, rate=rate
        )

    @property
    def period(self) -> Any:
        """Steps per round; to change it, set ``averager.schedule = every(…)`` on all workers."""
        return self._core_for("period").period

    @period.setter
    def period(self, period: Any) -> None:
        self._core_for("period").period = period

    def record_samples(self, count: int) -> None:
        """Adds to the samples seen since the last round (``ModelAverager.record_samples``)."""
        self.averager.record_samples(count)

    def mean(self) -> dict[Any, Any]:
        """The mean of the workers' parameters, for evaluation; it changes nothing. Collective.

        Returns:
            An array for the name of every parameter; with torch, a tensor for every one trained.
        """
        self._tell("mean")
        return self._held(lambda: self.averager.mean_of(self._params))


def periodic(period: int, outer: Callable[[], OuterOptimizer] | None = None) -> Recipe:
    """Averages every ``period`` steps, possibly with an outer optimizer."""

    def make(comm: Communicator, steps: Keywords, rounds: Keywords) -> ModelAverager:
        schedule = agreed_schedule(comm, lambda: every(period, **steps))
        made = None if outer is None else agreed_outer(comm, outer)
        return ModelAverager(schedule, comm, outer=made, **rounds)

    return make


def agreed_outer(comm: Communicator, make: Callable[[], OuterOptimizer]) -> OuterOptimizer:
    """An outer optimizer that is valid and equal on all ranks. Collective."""
    return agreed_among(comm, "outer optimizers", make, lambda made: [repr(made)])


def nesterov(lr: float, momentum: float) -> Callable[[], OuterOptimizer]:
    """Makes the outer optimizer of DiLoCo; with 1 and 0 it is plain averaging."""
    return lambda: SGD(lr, momentum=momentum, nesterov=bool(momentum))


def require_exact(comm: Communicator, method: str, compress: Codec | None) -> None:
    """Raises ValueError on every rank if rounds are compressed. Collective."""

    def prepare() -> None:
        if compress is not None:
            raise ValueError(f"{method} does not support compression, got compress={compress.name}")

    agreed_among(comm, "codecs", prepare, lambda _: [])
