"""``PostLocalSGDOptimizer``: takes a local step, then averages if that is due.

The wrapper has no state of its own. Parameter groups and optimizer state are those of the inner
optimizer, and the step count is the averager's. ``localsgd.torch`` derives its class from this one.

Source: torch.distributed.optim.PostLocalSGDOptimizer (PyTorch 2.13), with the same members and
state dict.
"""

from __future__ import annotations

import warnings
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from functools import partial
from typing import Any, TypeVar

from localsgd.arrays import Buffers
from localsgd.averagers import Companion, ModelAverager
from localsgd.checks import caller_level, check_turns, checked_count, later_uses
from localsgd.comm import NON_MEMBER, Communicator, Workers
from localsgd.gradients import GradientStage, divide
from localsgd.lr import Rate, apply_rate, begin_rate
from localsgd.resizing import SavedStates
from localsgd.training.parts import (
    Averager,
    Holder,
    InnerOptimizer,
    Stateful,
    load_together,
    resized,
    trained_by,
)
from localsgd.training.state import MeanState, Resettable, State, companions
from localsgd.training.uneven import Kind, UnevenEnds

T = TypeVar("T")


class PostLocalSGDOptimizer:
    """Wraps an optimizer so that workers average their models when due.

    Attributes:
        optim: the inner optimizer.
        averager: the averager; its ``step`` counts the steps.
        gradients: averages gradients; None if each worker uses its own.
        buffers: arrays that are averaged but not trained, or None.
        rate: the learning rate as a function of the step, or None if the program sets it. Can be
            replaced at any time.
        survival: repeats rounds in which a worker is lost; None lets errors through.
    """

    averager: Any
    gradients: GradientStage | None = None
    buffers: Buffers | None = None
    rate: Rate | None = None
    survival: Holder | None = None
    _along: Sequence[Companion] = ()
    _ends: UnevenEnds | None = None

    def __init__(
        self,
        optim: InnerOptimizer,
        averager: Averager,
        *,
        gradients: GradientStage | None = None,
        state: State = "local",
        buffers: Buffers | None = None,
        rate: Rate | None = None,
    ) -> None:
        """Collective with an averager of ``localsgd.averagers``.

        Args:
            optim: takes the local steps.
            averager: averages after them. Options need one of ``localsgd.averagers``.
            gradients: averages gradients before a step, until the averager's warm-up ends or
                longer. It must have the averager's workers.
            state: what each round and flush does to the optimizer's state. "local" keeps each
                worker's, "mean" averages it (and continues with the largest step count), "reset"
                clears it. A dictionary has a schedule for each entry that is averaged, as in
                ``{"exp_avg": every(48), "exp_avg_sq": every(96)}`` with a round every 16 steps.
            buffers: arrays to average with the parameters, each by its rule.
            rate: sets the learning rate of every step; see ``localsgd.lr``.

        Raises:
            TypeError: if an argument lacks a member that is needed.
            ValueError: for an optimizer that does not support ``state``, or a gradient stage with
                other workers than the averager's.
            MismatchError: on every rank, if options differ or those of another rank are invalid.
        """
        if not isinstance(optim, InnerOptimizer):
            raise TypeError(f"optim must be an optimizer of localsgd.optim, got {optim!r}")
        if not isinstance(averager, Averager):
            raise TypeError(
                f"averager must have step and average_parameters(params), got {averager!r}"
            )
        self.optim, self.averager = optim, averager
        self.gradients, self.buffers, self.rate = gradients, buffers, rate
        self._takes_means = self._core is None or self._core.begun
        has_options = any(option is not None for option in (gradients, buffers, rate))
        if has_options or state != "local" or self._core is not None:
            core = self._core_for("options")
            self._along = companions(core, optim, state, gradients, buffers, rate)
            core.check_companions(self._along)
            if rate is not None:
                begin_rate(optim.param_groups)
            if core.comes:
                self._begin()

    @property
    def along(self) -> Sequence[Companion]:
        """What rounds average in addition to the parameters."""
        return self._along

    @property
    def param_groups(self) -> list[dict[str, Any]]:
        """The inner optimizer's groups, the same list."""
        return self.optim.param_groups

    @property
    def state(self) -> Any:
        """The inner optimizer's state, the same object."""
        return self.optim.state

    def step(
        self, closure: Callable[[], float] | None = None, *, micro_batches: int = 1
    ) -> float | None:
        """Takes one local step, and averages gradients before it and parameters after it if due.

        Collective if something is averaged. Afterwards the gradients are zero.

        Args:
            closure: computes the loss and the gradients first.
            micro_batches: how many gradients were added up; the step uses their mean.

        Returns:
            What ``closure`` returned.

        Raises:
            TypeError, ValueError: for an invalid hyperparameter; the gradients are unchanged.
            MismatchError, RankFailure: if an average fails. If it was one of gradients, the step
                was not taken; if it was the round, the step was taken but not counted.
        """
        if self._prepare(skips=False):
            self._skip()
            return None
        if self.gradients is None and micro_batches == 1:
            loss = self.optim.step() if closure is None else self.optim.step(closure)
            self._tell("step")
        else:
            count = checked_count("micro_batches", micro_batches, at_least=1)
            loss = None if closure is None else closure()
            self._check_step()
            self._tell("step", by_gradient=self._averages_gradients())
            for subset in trained_by(self.optim) if count > 1 else ():
                divide(subset, count)
            self._step_averaged(skip=False)
        self._count()
        return loss

    def skip_step(self) -> None:
        """Counts a step without using this worker's gradient, for example after an overflow.

        Call it instead of ``step`` on the affected worker. Its gradient and the samples recorded
        for it are discarded. If gradients are averaged in this step, the worker uses the mean of
        the others, so all stay equal. If all workers skip, or if each uses its own gradient,
        parameters do not change. A worker of several ranks skips the step if one of them does.
        """
        self._prepare(skips=True)
        self._skip()

    @contextmanager
    def uneven(self) -> Iterator[None]:
        """Lets workers take different numbers of steps; afterwards all have the same parameters.

            with training.uneven():
                for batch in batches:      # any number of batches, also none
                    …
                    training.step()

        Collective; all workers must be at the same step. A worker that is done keeps taking part in
        the others' averages without contributing, and waits for each at most until the group's
        deadline. Use ``rate`` for learning rates that change, since such a worker also takes steps
        with averaged gradients.

        Raises:
            TypeError: for an averager that is not one of ``localsgd.averagers``.
            ValueError: if entered twice, or together with ``Survival``.
            MismatchError: on every rank, if ranks are at different steps, or those with data do
                different things; on the others, if an exception ends the block on one rank.
            RankFailure: on the others, if a rank fails before all are done.
        """
        core = self._core_for("uneven()")
        if self._ends is not None:
            raise ValueError("uneven() must not be nested, got a second one")
        if self.survival is not None:
            raise ValueError("uneven() does not work together with a Survival, got one")
        if core.comm is NON_MEMBER:
            yield
            return
        self._begin()
        if not core.meets:
            core.allow_uneven(True)
            yield
            self.flush()
            return
        self._ends = UnevenEnds(core, self._take_part)
        try:
            with self._ends.until_all_are_done():
                yield
        finally:
            self._ends = None

    def flush(self) -> None:
        """Averages now, as before evaluating or saving, without counting a step. Collective.

        Raises:
            TypeError: if the averager cannot.
        """
        if not hasattr(self.averager, "flush"):
            raise TypeError(f"averager must have flush(params), got {self.averager!r}")
        self._tell("flush")
        # In asynchronous training, a change is a flush of its own.
        if self._core is not None and self._core.meets:
            self._follow_parameters()
        self._follow(self._held(lambda: self._average(self.averager.flush)))

    def restart(self) -> None:
        """Continues from parameters that the program has replaced, as by its best ones. Collective.

        Without this call, an outer optimizer would count the difference as progress. Outer momentum
        and running rounds are discarded; the step count and the inner optimizer's state stay.

        Raises:
            ValueError: in asynchronous training.
        """
        core = self._core_for("restart()")

        def begin_again() -> None:
            if core.keeps_arrays:
                core.reset()
            self._begin()

        self._held(begin_again)

    def zero_grad(self) -> None:
        """Discards the gradients by setting them to zero; ``step`` does that itself."""
        self.optim.zero_grad()

    def add_param_group(self, param_group: Mapping[str, Any]) -> None:
        """Adds parameters to train and average. Collective, as in the inner optimizer."""
        # A loaded state belongs to the former parameters.
        self._follow_parameters()
        self._held(lambda: self.optim.add_param_group(param_group))
        self._follow_parameters()

    def state_dict(self) -> dict[str, Any]:
        """The inner optimizer's state dict with the entries ``"step"``, ``"averager"`` and
        ``"buffers"``, if there are buffers and the averager has a ``state_dict``.
        """
        state = {**self.optim.state_dict(), "step": self.averager.step}
        if isinstance(self.averager, Stateful):
            state["averager"] = self.averager.state_dict()
        if self.buffers is not None:
            state["buffers"] = self.buffers.state_dict()
        return state

    def resized_state(self, saved: SavedStates) -> dict[str, Any]:
        """This rank's state, from one saved with another number or layout of ranks. Collective.

        The inner optimizer gets the state of one of the saved ranks.
        """
        averager = self._core or self.averager
        return resized(saved, {"": self.optim, "averager": averager, "buffers": self.buffers})

    def load_state_dict(self, state_dict: Mapping[str, Any]) -> None:
        """Loads a ``state_dict`` of this class or of an inner optimizer.

        Collective with an averager of ``localsgd.averagers``: all ranks load, at the same step.

        Warns:
            UserWarning: if there is no step counter; it is then 0, and the warm-up runs again.

        Raises:
            TypeError, ValueError: if it does not fit; then nothing has changed on any rank.
            MismatchError: on every rank, if steps differ or another rank's does not fit.
        """
        self._load(state_dict, NON_MEMBER if self._core is None else self._core.comm)

    def _load(self, state_dict: Mapping[str, Any], comm: Communicator) -> None:
        """As ``load_state_dict``, together with the ranks of ``comm``."""
        buffers = {} if self.buffers is None else {"buffers": self.buffers}
        hold = partial(self._held, due=comm is not NON_MEMBER)
        load_together(comm, state_dict, self.averager, {"": self.optim, **buffers}, hold)

    def __repr__(self) -> str:
        return (
            f"{type(self).__name__}({self.optim!r}, {self.averager!r}, step={self.averager.step})"
        )

    def _prepare(self, *, skips: bool) -> bool:
        """Prepares for a local step; returns whether a rank of this worker skips it."""
        arenas, averager = self.optim.arenas, self.averager
        check_turns(self, {arena: arena for arena in arenas}, takes_means=self._takes_means)
        if self._core is not None:
            for others in later_uses(self._core, self, arenas):
                if others != arenas and self._core.period != 1:
                    raise ValueError(
                        "each training must have its own averager, which counts its steps, got one "
                        f"for two models: {averager!r}"
                    )
        self._begin()
        self._set_rate()
        comm = getattr(averager, "comm", None)
        if not isinstance(comm, Workers):
            return skips
        return any(comm.within(skips, label=f"step {averager.step + 1}"))

    def _skip(self) -> None:
        if self.gradients is not None:
            self._check_step()
        self._tell("step", by_gradient=self._averages_gradients())
        self._step_averaged(skip=True)
        self._count()

    @property
    def _core(self) -> ModelAverager | None:
        """The averager of ``localsgd.averagers``; None if the program has its own."""
        return self.averager if isinstance(self.averager, ModelAverager) else None

    def _core_for(self, option: str) -> ModelAverager:
        """As ``_core``; raises TypeError if the program has its own, without this option."""
        if self._core is None:
            raise TypeError(
                f"{option} must have an averager of localsgd.averagers, got {self.averager!r}"
            )
        return self._core

    @property
    def _params(self) -> Any:
        """The parameters as the averager needs them."""
        return self.optim.arenas

    def _begin(self) -> None:
        """Shows the averager the parameters before a local step changes them."""
        if self._core is not None:
            core, arenas, frozen = self._core, self.optim.arenas, getattr(self.optim, "frozen", ())
            if not core.has_begun_with(arenas, frozen=frozen):
                if not core.has_started:
                    _warn_of_untrained(self.optim, core)
                self._held(lambda: core.continue_with(arenas, frozen=frozen))

    def _follow_parameters(self) -> None:
        """As ``_begin``, but a training that has not begun may still get its first values."""
        if self._core is not None and self._core.has_started:
            self._begin()

    def _tell(self, kind: Kind, *, by_gradient: bool = False) -> None:
        """Within ``uneven()``, announces an operation that needs the workers without data."""
        if self._ends is not None:
            self._ends.tell(kind, by_gradient=by_gradient)

    def _averages_gradients(self) -> bool:
        """Whether gradients are averaged in the next step."""
        stage = self.gradients
        return stage is not None and stage.group_due(self._core_for("gradients")) is not None

    def _take_part(self, kind: Kind | None) -> None:
        """Within ``uneven()``, takes part in what workers with data do, without contributing."""
        if kind == "mean":
            self.averager.mean_of(self._params)
            return
        if kind != "flush":
            self._set_rate()
        if kind == "step":
            self._take_step_of_others()
        self._follow(
            self._average(self.averager.flush if kind == "flush" else self.averager.sit_out)
        )

    def _take_step_of_others(self) -> None:
        if self.gradients is not None:
            self._step_averaged(skip=True)

    def _set_rate(self) -> None:
        if self.rate is not None:
            apply_rate(self.rate, self.averager.step, self.param_groups)

    def _check_step(self) -> None:
        """Raises the errors that the step would raise, before anything changes."""
        getattr(self.optim, "checked_groups", lambda: None)()

    def _step_averaged(self, *, skip: bool) -> None:
        """Takes a step with the averaged gradient, or none if there is no gradient."""
        goes = not skip
        if self.gradients is not None:
            core, trained = self._core_for("gradients"), trained_by(self.optim)
            average = partial(self.gradients.average, self.optim.arenas, core)
            goes = self._held(
                lambda: average(skip=skip, trained=trained), due=self._averages_gradients()
            )
        elif skip and self._core is not None:
            self._core.take_back_samples()
        if goes:
            self.optim.step()
        else:
            self.optim.zero_grad()

    def _count(self) -> None:
        """Lets the averager count the step, and average if due."""
        due = of_all = False
        if self.survival is not None:
            core = self._core_for("survival")
            due = core.is_due() or not self.averager.begun
            of_all = core.next_group() is core.comm
        self._follow(self._held(lambda: self._average(self.averager.average_parameters), due=due))
        if self.survival is not None and of_all:
            self.survival.welcome()

    def _average(self, average: Callable[..., T]) -> T:
        """Calls a method of the averager; one of the program averages only parameters."""
        return average(self._params, self._along) if self._along else average(self._params)

    def _follow(self, held: object) -> None:
        """After a round that left this worker out, resets its optimizer's state.

        Unless the round has given it the others' state.
        """
        given = any(isinstance(entry, MeanState) for entry in self._along)
        if held and self._core is not None and self._core.left_out and not given:
            self._reset_state()

    def _reset_state(self) -> None:
        assert isinstance(self.optim, Resettable)
        self.optim.reset_state()

    def _held(self, work: Callable[[], T], *, due: bool = True) -> T:
        return work() if self.survival is None or not due else self.survival.hold(work)


def _warn_of_untrained(optim: InnerOptimizer, averager: ModelAverager) -> None:
    """Warns on rank 0 of parameters without an optimizer, which the program may think frozen."""
    if not averager.moves_unchanged or averager.comm.rank:
        return
    listed = {name for subset in trained_by(optim) for name in subset.names}
    untrained = [
        n for arena in optim.arenas for n in arena if n not in arena.trainers and n not in listed
    ]
    if untrained:
        warnings.warn(
            f"no optimizer trains {untrained[0]!r}, but the codec or weight decay of rounds will "
            "change it: if it is frozen, put it into another Arena",
            stacklevel=caller_level(),
        )
