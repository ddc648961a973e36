"""``Synchronizer``: the part of a training that calls the averager.

It announces each call to workers that are out of data (``uneven()``), and lets a ``Survival``
repeat it if a worker is lost.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext
from functools import partial
from typing import Any, TypeVar

from localsgd.checks import Uses, check_turns, later_uses
from localsgd.comm import NON_MEMBER, Workers
from localsgd.core.attributes import cached_without_lock
from localsgd.core.averager import ModelAverager
from localsgd.core.companions import Companion
from localsgd.core.options.gradient_stage import average_gradients, warmup_of
from localsgd.core.options.optimizer_state import MeanState
from localsgd.core.options.several_optimizers import optimizers_in
from localsgd.core.options.uneven import Kind, UnevenEnds
from localsgd.core.plan import is_builtin
from localsgd.core.protocols import Correcting, Holder, InnerOptimizer, Stateful, trained_by
from localsgd.core.refusals.inner_steps import stop_watching
from localsgd.core.refusals.replicas import require_equal_start
from localsgd.data.dependents import ACTIVITY
from localsgd.lr import Rate, apply_rate
from localsgd.optim import Optimizer

T = TypeVar("T")


class Synchronizer:
    """Runs the rounds of one training. Its attributes are those of ``PostLocalSGDOptimizer``."""

    averager: ModelAverager
    gradients: Any = None
    rate: Rate | None = None
    survival: Holder | None = None
    along: Sequence[Companion] = ()
    is_closed = False
    _ends: UnevenEnds | None = None
    # The ``Uses.version`` and the model with which the checks of sharing have last passed.
    _checked_sharing: tuple[object, object] | None = None

    def __init__(self, optim: Any, averager: Any) -> None:
        """``averager`` may also be one that the program has written."""
        self.optim, self.averager = optim, averager
        self._takes_means = not isinstance(averager, ModelAverager) or averager.rule.begun
        self._corrects = isinstance(optim, Correcting)

    def set_part(self, name: str, part: object) -> None:
        """Sets an attribute, and forgets what was decided from the former one."""
        setattr(self, name, part)
        for decided in ("core", "_adjusts", "_checked_sharing"):
            vars(self).pop(decided, None)

    @cached_without_lock
    def _adjusts(self) -> bool:
        return self.core is not None and self.core.rule.policy.adjusts

    @cached_without_lock
    def core(self) -> ModelAverager | None:
        """The averager of ``localsgd.averagers``; None if the program has its own."""
        return self.averager if isinstance(self.averager, ModelAverager) else None

    @property
    def forwards_attributes(self) -> bool:
        """Whether the program has written the inner optimizer, for numpy."""
        return not type(self.optim).__module__.startswith("localsgd.")

    def core_for(self, option: str) -> ModelAverager:
        """As ``core``; raises TypeError if the program has its own, without this option."""
        if self.core is None:
            raise TypeError(
                f"{option} must have an averager of localsgd.averagers, got {self.averager!r}"
            )
        return self.core

    @property
    def params(self) -> Any:
        """The parameters as the averager needs them."""
        return self.optim.arenas

    def prepare_step(self, *, skips: bool) -> bool:
        """Prepares for a local step; returns whether a rank of this worker skips it."""
        averager = self.averager
        if self.is_closed:
            self.check_open()
        model = self._model()
        if self._checked_sharing != (Uses.version, model):
            self._check_sharing(model)
        self.begin()
        if self.rate is not None:
            self.set_rate()
        comm: Any = getattr(averager, "comm", None) if self.core is None else self.core.comm
        if Workers not in type(comm).__mro__:
            return skips
        return any(comm.within(skips, label=f"step {averager.step + 1}"))

    def _model(self) -> object:
        """What tells this training's model from that of another."""
        return tuple(self.optim.arenas)

    def _check_sharing(self, model: object) -> None:
        """Raises ValueError if another training steps these parameters, or uses this averager."""
        version = Uses.version
        arenas = getattr(self.optim, "arenas", ())
        check_turns(self, {arena: arena for arena in arenas}, takes_means=self._takes_means)
        core = self.core
        if core is None or all(other == model for other in later_uses(core, self, model)):
            self._checked_sharing = version, model
        elif core.period != 1:
            raise ValueError(
                "each training must have its own averager, which counts its steps, got one "
                f"for two models: {self.averager!r}"
            )

    def inner_state(self) -> dict[str, Any]:
        """The inner optimizer's entries in the training's state dict."""
        # A signal handler may call this during a step.
        with self.unadjusted():
            return {**self.optim.state_dict()}

    @property
    def inner_part(self) -> Stateful:
        """The object that loads these entries."""
        part: Stateful = self.optim
        return part

    @property
    def saves_averager(self) -> bool:
        """Whether the training's state dict has that of the averager."""
        return isinstance(self.averager, Stateful)

    def check_open(self) -> None:
        if self.is_closed:
            raise ValueError("the training has ended with close(): create another one")

    def begin(self) -> None:
        """Shows the averager the parameters before a local step changes them."""
        core, arenas, frozen = self.core, self.optim.arenas, getattr(self.optim, "frozen", ())
        if core is not None and not core.rule.has_begun_with(arenas, frozen=frozen):
            if not core.rule.trained.has_started:
                _check_untrained(self.optim, core)
            self.hold(partial(core.continue_with, arenas, frozen=frozen))

    def follow_parameters(self) -> None:
        """As ``begin``, but a training that has not begun may still get its first values."""
        if self.core is not None and self.core.rule.trained.has_started:
            self.begin()

    def set_rate(self) -> None:
        """Sets the hyperparameters for the next local step."""
        if self.rate is not None:
            apply_rate(self.rate, self.averager.step, self.optim.param_groups)

    def step_inner(self, closure: Callable[[], Any] | None = None) -> Any:
        """Takes the step of the inner optimizer, with the numbers that the averager wants."""
        if closure is None and not self._adjusts:
            return self.optim.step()

        def unadjusted_closure() -> Any:
            with self.unadjusted():
                return None if closure is None else closure()

        with nullcontext() if self.core is None else self.core.rule.policy.adjusting(self.optim):
            return self.optim.step() if closure is None else self.optim.step(unadjusted_closure)

    def unadjusted(self) -> AbstractContextManager[None]:
        """A block in which the inner optimizer has the program's numbers, also during its step."""
        return nullcontext() if self.core is None else self.core.rule.policy.unadjusted()

    def announce_checked(self, *, skips: bool) -> None:
        """Raises the errors that the step would raise before anything changes, or announces it."""
        if self.gradients is not None or not skips:
            getattr(self.optim, "checked_groups", list)()
        self.announce("step", by_gradient=self._averages_gradients() or self.is_warming_up)

    @property
    def is_warming_up(self) -> bool:
        """Whether the next step is in a warm-up for which the program has given no stage."""
        core = self.core
        if core is None or self.gradients is not None:
            return False
        counting = core.counting
        if counting.step >= getattr(counting.schedule, "warmup_steps", 0):
            return False
        return core.rule.is_collective and core.comm is not NON_MEMBER and core.comm.size > 1

    def _averages_gradients(self) -> bool:
        """Whether gradients are averaged in the next step."""
        stage = self.gradients
        return stage is not None and stage.group_due(self.core_for("gradients")) is not None

    def step_averaged(self, *, skip: bool) -> None:
        """Takes a step with the averaged gradient, or none if there is no gradient."""
        if self.is_warming_up:
            self._step_in_warmup(skip=skip)
            return
        steps = not skip
        if self.gradients is not None:
            core, trained = self.core_for("gradients"), trained_by(self.optim)
            core.rule.policy.before_gradients(self.hold)
            self.begin()
            self._require_equal_start(core)
            average = partial(self.gradients.average, self.params, core, skip=skip, trained=trained)
            with core.rule.policy.communicating():
                steps = self.hold(average, due=self._averages_gradients())
        elif skip and self.core is not None:
            self.core.counting.take_back()
        if steps:
            self.step_inner()
        else:
            self._discard_gradients()

    def _step_in_warmup(self, *, skip: bool) -> None:
        """Takes a step that keeps the workers equal; the first round still gets all samples."""
        core = self.core_for("warm-up")
        samples = core.counting.samples_of_step
        if skip:
            core.counting.take_back()
        # Other optimizers may not use ``arena.grad``.
        reads_arenas = all(
            isinstance(optim, Optimizer) or is_builtin(type(optim))
            for optim in optimizers_in(self.optim)
        )
        steps = not skip
        if reads_arenas:
            self._require_equal_start(core)
            average = partial(average_gradients, core.comm, self.params, core, samples, skip=skip)
            steps = self.hold(average)
        if steps:
            self.step_inner()
        else:
            self._discard_gradients()
        if not reads_arenas:
            self.hold(partial(self._average_in_warmup, 0 if skip else samples))

    def _average_in_warmup(self, samples: int | None) -> None:
        """Sets the parameters to their mean, without a round. Collective."""
        core = self.core_for("warm-up")
        weight = core.comm.weight_of(1 if samples is None else samples)
        label = f"step {core.step + 1} of the warm-up"
        with (
            core.rule.policy.communicating(),
            core.rule.as_arenas(self.params, core.comm) as arenas,
        ):
            core.rule.rounds.average(core.comm, core.rule.trained.of(arenas), weight, label)

    def _require_equal_start(self, core: ModelAverager) -> None:
        """Equal gradients would keep unequal workers apart for the whole warm-up. Collective."""
        if core.step == 0 and warmup_of(core) and core.comm is not NON_MEMBER:
            self.hold(partial(require_equal_start, core.comm, self.params))

    def _discard_gradients(self) -> None:
        self.optim.zero_grad()

    def count_step(self, params: Any = None) -> object:
        """Lets the averager count the step, and average if due; returns its result."""
        ACTIVITY.steps += 1
        if self._corrects:
            self.optim.count(self.core)
        if params is None:
            params = self.params
        if self.survival is not None:
            return self._count_with_survival(self.survival)
        if self.along:
            held = self.averager.average_parameters(params, self.along)
        else:
            held = self.averager.average_parameters(params)
        self._after_round(held)
        return held

    def _has_begun(self) -> bool:
        return self.averager.rule.begun

    def _count_with_survival(self, survival: Holder) -> object:
        core = self.core_for("survival")
        due = core.is_due() or not self._has_begun()
        of_all = core.rule.next_group() is core.comm
        held = self.hold(partial(self.averager.average_parameters, *self._arguments()), due=due)
        self._after_round(held)
        if of_all:
            survival.welcome()
        return held

    def flush(self) -> None:
        if not hasattr(self.averager, "flush"):
            raise TypeError(f"averager must have flush(params), got {self.averager!r}")
        if self.is_closed:
            return
        self.announce("flush")
        # In asynchronous training, following changed parameters is a separate flush.
        if self.core is not None and self.core.rule.is_collective:
            self.follow_parameters()
        self._after_round(self.hold(self._flush_averager))

    def _flush_averager(self) -> object:
        return self.averager.flush(*self._arguments())

    def mean(self) -> dict[Any, Any]:
        self.core_for("mean()")
        self.check_open()
        self.announce("mean")
        mean: dict[Any, Any] = self.hold(partial(self.averager.mean_of, self.params))
        return mean

    def restart(self) -> None:
        core = self.core_for("restart()")

        def begin_again() -> None:
            if core.rule.keeps_arrays:
                core.reset()
            self.begin()

        self.hold(begin_again)

    def close(self) -> None:
        """Ends the work in the background; not collective."""
        if not self.is_closed and self.core is not None:
            self.core.rule.close()
        self.is_closed = True
        stop_watching(self)

    @contextmanager
    def uneven(self) -> Iterator[None]:
        core = self.core_for("uneven()")
        if self._ends is not None:
            raise ValueError("uneven() must not be nested, got a second one")
        if self.survival is not None:
            raise ValueError("uneven() does not work together with a Survival, got one")
        if core.comm is NON_MEMBER:
            yield
            return
        self.begin()
        if not core.rule.is_collective:
            core.rule.allow_uneven(True)
            yield
            self.flush()
            return
        self._ends = UnevenEnds(core, self._take_part)
        try:
            with self._ends.until_all_are_done():
                yield
        finally:
            self._ends = None

    def announce(self, kind: Kind, *, by_gradient: bool = False) -> None:
        """Within ``uneven()``, announces an operation that needs the workers without data."""
        if self._ends is not None:
            with self.core_for("uneven()").rule.policy.communicating():
                self._ends.tell(kind, by_gradient=by_gradient)

    def hold(self, work: Callable[[], T], *, due: bool = True) -> T:
        """Runs ``work``; if it is ``due`` to communicate, again when a worker is lost in it."""
        return work() if self.survival is None or not due else self.survival.hold(work)

    def _take_part(self, kind: Kind | None) -> None:
        """Within ``uneven()``, takes part in what workers with data do, without contributing."""
        if kind == "mean":
            self.averager.mean_of(self.params)
            return
        if kind == "flush":
            self._after_round(self._flush_averager())
            return
        self.set_rate()
        if kind == "step" and (self.gradients is not None or self.is_warming_up):
            self.step_averaged(skip=True)
        self.core_for("uneven()").counting.sit_out()
        self._after_round(self.averager.average_parameters(*self._arguments()))

    def _arguments(self) -> tuple[Any, ...]:
        """Those of a round; an averager that the program has written takes only parameters."""
        return (self.params, self.along) if self.along else (self.params,)

    def _after_round(self, held: object) -> None:
        """If a round left this worker out, resets its optimizer, unless it got the mean state."""
        left_out = held and self.core is not None and self.core.rule.rounds.watch.left_out
        if left_out and not any(isinstance(entry, MeanState) for entry in self.along):
            self._reset_state()

    def _reset_state(self) -> None:
        self.optim.reset_state()


def _check_untrained(optim: InnerOptimizer, averager: ModelAverager) -> None:
    """Raises ValueError if rounds would move a parameter that no optimizer trains."""
    listed = {name for subset in trained_by(optim) for name in subset.names}
    untrained = [
        n for arena in optim.arenas for n in arena if n not in arena.trainers and n not in listed
    ]
    if untrained and averager.rule.moves_unchanged:
        raise ValueError(
            f"no optimizer trains {untrained[0]!r}, but the codec or weight decay of rounds would "
            "change it: if it is frozen, put it into another Arena; if you update it yourself, "
            "add it to the optimizer in a group with lr=0"
        )
