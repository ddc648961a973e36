"""The base class of the methods, which combine an inner optimizer with an averager."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from functools import partial
from typing import Any, ClassVar, TypedDict

from localsgd.arrays import Buffers
from localsgd.arrays.groups import workers_for
from localsgd.checks import agreed_among, agreed_at_once, refuse_options, words_of
from localsgd.comm import Codec
from localsgd.comm.communicator import Communicator
from localsgd.comm.groups.conversion import CommLike
from localsgd.core.averager import ModelAverager
from localsgd.core.deciding import is_fixed
from localsgd.core.guard import RAISING, Guard
from localsgd.core.optimizer import PostLocalSGDOptimizer
from localsgd.core.options.gradient_stage import GradientStage
from localsgd.core.options.metrics import Spread
from localsgd.core.options.optimizer_state import State
from localsgd.core.options.participation import Participation
from localsgd.core.options.several_optimizers import as_one
from localsgd.core.protocols import InnerOptimizer
from localsgd.core.schedules import Schedule, after_start, checked_start, every
from localsgd.core.wiring import agreed_schedule
from localsgd.lr import Rate
from localsgd.outer import SGD, HasGroups, OuterOptimizer, using

# An optimizer of localsgd or JAX. The classes of localsgd.torch, which derive from those here, take
# one of torch.
type LocalOptimizer = InnerOptimizer | HasGroups | Sequence[InnerOptimizer | HasGroups]
type Keywords = Mapping[str, Any]
# Creates the averager of a method; collective. It gets the workers, the options of ``every``, and
# the options ``compress``, ``error_feedback`` and ``guard`` of ``ModelAverager``, and those of
# ``Method._round_options`` that were given.
type Recipe = Callable[[Communicator, Keywords, Keywords], ModelAverager]


class Options(TypedDict, total=False):
    """The options of the methods; ``LocalSGD`` explains them."""

    warmup_steps: int
    state: State
    buffers: Any
    compress: Codec | None
    error_feedback: bool
    guard: Guard | None
    comm: CommLike | None
    gradients: Any
    rate: Rate | None
    outer: Any
    merge: Any
    participation: Participation | None
    spread: Schedule | None
    fault_tolerant: bool
    synchronous_steps: int
    # Only in localsgd.torch.
    process_group: Any
    model: Any
    outer_on_device: bool


class Method(PostLocalSGDOptimizer):
    """The base class of the methods."""

    averager: ModelAverager
    # Which of the options ``outer``, ``merge`` and ``participation`` a method has.
    _round_options: ClassVar[tuple[str, ...]] = ()
    _as_one = staticmethod(as_one)

    def __init__(
        self,
        optim: LocalOptimizer,
        recipe: Recipe,
        *,
        warmup_steps: int = 0,
        synchronous_steps: int = 0,
        comm: CommLike | None = None,
        gradients: GradientStage | None = None,
        state: State = "local",
        buffers: Buffers | None = None,
        rate: Rate | None = None,
        compress: Codec | None = None,
        error_feedback: bool = True,
        guard: Guard | None = RAISING,
        spread: Schedule | None = None,
        fault_tolerant: bool = False,
        **unknown: Any,
    ) -> None:
        """Collective; arguments and errors as in ``LocalSGD``."""
        rounds = round_options(self, unknown, Method.__init__.__kwdefaults__ or ())
        rounds.update(compress=compress, error_feedback=error_feedback, guard=guard)
        inner = as_one(optim)
        comm = workers_for(inner.arenas, comm)
        if warmup_steps and synchronous_steps:
            raise TypeError("pass warmup_steps or synchronous_steps, got both")
        if warmup_steps and gradients is None:
            gradients = GradientStage("none", comm)
        name = "synchronous_steps" if gradients is None else "warmup_steps"
        with agreed_at_once(comm):
            averager = recipe(comm, {name: warmup_steps or synchronous_steps}, rounds)
        super().__init__(
            inner, averager, gradients=gradients, state=state, buffers=buffers, rate=rate
        )

        add_observers(self, averager, spread, _survival if fault_tolerant else None)

    @property
    def period(self) -> Any:
        """Steps per round; to change it, set ``schedule = every(…, after=steps)`` everywhere."""
        return self._core_for("period").period

    @period.setter
    def period(self, period: Any) -> None:
        self._core_for("period").period = period

    @property
    def schedule(self) -> Any:
        """When rounds are due; you can replace it, equally on all ranks, as by ``every(8)``."""
        return self._core_for("schedule").schedule

    @schedule.setter
    def schedule(self, schedule: Schedule) -> None:
        self._core_for("schedule").schedule = schedule

    def record_samples(self, count: int) -> None:
        """Adds to the samples seen since the last round (``ModelAverager.record_samples``)."""
        self.averager.record_samples(count)


def _survival(training: Method) -> None:
    # Only a program with this option should pay for the import of checkpoints.
    from localsgd.operations.fault_tolerance import Survival

    Survival(training)


def round_options(
    method: Method, given: Mapping[str, Any], others: Iterable[str]
) -> dict[str, Any]:
    """The options of rounds that were given; raises TypeError for one that the method lacks."""
    own = method._round_options
    refuse_options(method, [name for name in given if name not in own], [*others, *own])
    return {name: value for name, value in given.items() if value is not None}


def add_observers(
    training: Method,
    averager: ModelAverager,
    spread: Schedule | None,
    survival: Callable[[Any], object] | None,
) -> None:
    """Applies the options ``spread`` and ``fault_tolerant`` to a new training. Collective."""
    if spread is not None:
        averager.listeners.append(Spread(averager, spread))
    if survival is not None:
        if averager.comm.growable or averager.comm.joining:
            raise ValueError(
                "fault_tolerant=True does not work with --respawn, since a replacement must take "
                "over what the program creates later: call Survival(training, ...) before the loop"
            )
        survival(training)


def schedule_of(period: int | Schedule, steps: Keywords) -> Schedule:
    """The schedule for a method's ``period`` and its synchronous or warm-up steps."""
    if not isinstance(period, Schedule):
        return every(period, **steps)
    names = ("synchronous_steps", "warmup_steps")
    given = checked_start(*(steps.get(name, 0) for name in names))
    own = tuple(getattr(period, name, 0) for name in names)
    if not any(given) or given == own:
        return period
    if any(own):
        raise ValueError(
            f"the method's first {max(given)} steps differ from those of its schedule, "
            f"{words_of(period)}: pass warmup_steps or synchronous_steps only to the method"
        )
    if not is_fixed(period):
        raise ValueError(
            "with warmup_steps or synchronous_steps, the schedule must depend only on the step, "
            f"got {words_of(period)}: leave these options out"
        )
    return after_start(period, *given)


def periodic(period: int | Schedule, outer: Callable[[], OuterOptimizer] | None = None) -> Recipe:
    """Averages every ``period`` steps or by a schedule, possibly with an outer optimizer."""

    def make(comm: Communicator, steps: Keywords, rounds: Keywords) -> ModelAverager:
        schedule = agreed_schedule(comm, lambda: schedule_of(period, steps))
        return ModelAverager(schedule, comm, **with_outer(comm, rounds, outer))

    return make


def with_outer(
    comm: Communicator, rounds: Keywords, default: Callable[[], OuterOptimizer] | None = None
) -> Keywords:
    """The options of rounds, with an outer optimizer that is equal on all ranks. Collective.

    Args:
        default: makes the outer optimizer, unless the options have one or its class.
    """

    def make() -> Any:
        given = rounds.get("outer")
        if isinstance(given, partial):
            return using(given.func, *given.args, **given.keywords)  # type: ignore[arg-type]
        if isinstance(given, type):
            return using(given)
        return default() if given is None and default is not None else given

    if default is None and "outer" not in rounds:
        return rounds
    return {**rounds, "outer": agreed_among(comm, "outer optimizers", make, lambda it: [repr(it)])}


def nesterov(
    lr: float, momentum: float, options: Keywords, *, default_lr: float = 0.7
) -> Callable[[], OuterOptimizer]:
    """Makes the outer optimizer of DiLoCo; with 1 and 0 it is plain averaging."""
    if options.get("outer") is not None and (lr, momentum) != (default_lr, 0.9):
        raise TypeError("outer replaces outer_lr and outer_momentum, got both")
    return lambda: SGD(lr, momentum=momentum, nesterov=bool(momentum))


def require_exact(comm: Communicator, method: str, compress: Codec | None) -> None:
    """Raises ValueError on every rank if rounds are compressed. Collective."""

    def prepare() -> None:
        if compress is not None:
            raise ValueError(f"{method} does not support compression, got compress={compress.name}")

    agreed_among(comm, "codecs", prepare, lambda _: [])
