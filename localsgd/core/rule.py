"""``Rule``: what a method does after a step. Each method is one subclass.

A rule owns its arrays and its state. Its averager counts the steps, and asks the rule after each.
This base class takes the weighted mean, as every method does in flushes and in its first steps. A
method overrides ``combine``, and perhaps the other functions under "What a method may override".
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass
from typing import Any, ClassVar, Protocol

import numpy as np

from localsgd.arrays import Arena, FlatArrays, as_arenas
from localsgd.arrays.arena import are_arenas
from localsgd.arrays.resizing import SavedStates
from localsgd.checks import from_npz
from localsgd.comm import NON_MEMBER, Codec, MismatchError
from localsgd.comm.changes import Change
from localsgd.comm.communicator import Array, Communicator, Traffic
from localsgd.core.companions import Companion
from localsgd.core.counting import Counting
from localsgd.core.guard import Guard
from localsgd.core.kept_arrays import KeptArrays
from localsgd.core.listeners import Kind
from localsgd.core.parameters import TrainedParameters
from localsgd.core.policy import StepPolicy
from localsgd.core.refusals.replicas import are_of_numpy, first_unequal
from localsgd.core.rounds import Due, Rounds
from localsgd.core.schedules import Schedule
from localsgd.core.state import State
from localsgd.core.supports import Supports
from localsgd.outer import OuterOptimizer

# Arenas, or what else the rule or an adapter accepts: plain arrays or tensors.
type Params = Any


@dataclass(frozen=True)
class Setup:
    """What an averager gives to its rule; all ranks have compared it.

    Attributes:
        name: the averager's class, for messages.
        has_default_comm: whether the program has left the choice of the workers to the averager.
        outer, compress, error_feedback: the averager's arguments.
        merge: the object with ``merge``, or None.
    """

    name: str
    counting: Counting
    rounds: Rounds
    has_default_comm: bool
    outer: OuterOptimizer | None
    compress: Codec | None
    error_feedback: bool
    merge: Any


class RunningRound(Protocol):
    """A round in the background; its ``traffic`` counts when it is applied."""

    traffic: Traffic


class Rule:
    """Runs the rounds of one averager; ``ModelAverager`` explains the members that it has too.

    Attributes:
        supports: the options that the method works with.
        is_collective: whether all workers have a round after the same step.
        begins_itself: whether the first step calls ``begin``, if the program has not. The rule then
            starts from the parameters after that step.
        takes_plain_arrays: whether the parameters need no arena.
        has_joined: whether this worker was started separately and has joined the others.
        replaced_at: the step at which this worker has replaced a lost one; None for the others.
        counting: the step, the schedule and the samples.
        rounds: weighs the workers, averages buffers, and tells the listeners.
        arrays: what the method keeps for the parameters between rounds, such as an anchor.
        trained: the parameters to which these belong.
        state: saves and restores all of that, and what the method declares.
        policy: how the wrapper averages gradients and adjusts the inner optimizer.
        copy_optimizer: gives all workers the optimizer state of the first that passes ``True``;
            None if the method cannot.
    """

    copy_optimizer: Callable[[bool], None] | None = None
    replaced_at: int | None = None
    supports = Supports()
    state_type: ClassVar[type[State]] = State
    is_collective: ClassVar[bool] = True
    begins_itself: ClassVar[bool] = False
    takes_plain_arrays: ClassVar[bool] = False

    def __init__(self, setup: Setup, arrays: KeptArrays | None = None) -> None:
        """Raises ValueError for an option that the method does not support."""
        self.name = setup.name
        self.counting = setup.counting
        self.rounds = setup.rounds
        self.comm = setup.counting.comm
        self.has_joined = self.comm is not NON_MEMBER and self.comm.called is not None
        self.arrays = KeptArrays(setup.rounds) if arrays is None else arrays
        self._check_options(setup)
        self.rounds.ends_equal = self.supports.verify
        self.trained = TrainedParameters(self.counting, self.arrays)
        if setup.has_default_comm:
            self.trained.made_without_comm = setup.name
        self.state = self.state_type(self.counting, self.arrays, self.trained)
        self.policy = StepPolicy(self.counting)
        # A parameter that has differed between the workers in ``begin``; a load may still follow.
        self._unequal_start: str | None = None
        self._loaded_step: int | None = None

    def _check_options(self, setup: Setup) -> None:
        if self.has_joined and self.is_collective:
            raise ValueError(
                "a worker can only join a running job that trains with DecoupledDiLoCo, got a "
                f"{self.name}"
            )
        if self.guard.not_finite == "leave out":
            self.supports.require("leaving_out", self.name, self.guard)
        if self.guard.verify is not None:
            self.supports.require("verify", self.name, self.guard)
        has_options = any(it is not None for it in (setup.outer, setup.compress, setup.merge))
        if has_options and self.arrays.are_plain:
            raise TypeError(
                "with outer=, compress= or merge=, the rule must derive from Anchored, got "
                f"{type(self).__name__}"
            )

    def __repr__(self) -> str:
        outer = "" if self.outer is None else f", outer={self.outer!r}"
        return f"{self.name}({self.counting.schedule!r}{outer})"

    # What a method may override

    def combine(self, arenas: Sequence[Arena], due: Due, weight: float | None) -> float | None:
        """Combines the workers' parameters in place. Collective in ``due.group``.

        Args:
            weight: this worker's; None if all workers are equal.

        Returns:
            This worker's weight for the companions, which the guard may have set to 0.

        Raises:
            NoWeight: on every rank, if all weights are 0; nothing has changed then.
        """
        is_flush = due.kind == "flush"
        return self.rounds.average(
            due.group, arenas, weight, due.label(), needed=is_flush, ready=due.ready
        )

    def needs_round(self, arenas: Sequence[Arena], due: Due) -> bool:
        """Whether a round that is due takes place. Collective."""
        return True

    def follow_round(self, arenas: Sequence[Arena], due: Due) -> None:
        """Updates what the method keeps to the parameters after a round. Not collective."""

    def evaluate(self, copies: Sequence[FlatArrays]) -> None:
        """Sets copies of all arenas to the model that stands for all workers. Collective."""
        self.rounds.average_now(copies)

    def start_of_flush(self, arenas: Sequence[Arena]) -> Mapping[str, Array]:
        """The values that a flush would now average instead of some parameters. Not collective."""
        return {}

    def levels_in_flush(self) -> Mapping[str, int]:
        """For parameters that a flush weighs by another level of the samples than 0, that level."""
        return {}

    def running_rounds(self) -> Sequence[RunningRound]:
        """Those whose results are not applied yet."""
        return ()

    def group_due(self, step: int) -> Communicator | None:
        """The workers that this one averages with after a step, or None. Not collective.

        It always returns the same for a step. If workers run out of data at different steps, a step
        must have a group on all of them or on none.
        """
        if self.comm is NON_MEMBER:
            return None
        if step == self.counting.initial_steps > 0 and not self.arrays.are_plain:
            # So that later rounds start from equal parameters.
            return self.comm
        return self.counting.group_due(step)

    def next_group(self) -> Communicator | None:
        return self.group_due(self.counting.step + 1)

    def rounds_due(
        self,
        arenas: Sequence[Arena],
        kind: Kind,
        step: int,
        group: Communicator,
        along: Sequence[Companion],
    ) -> Iterator[Due]:
        """The rounds after a step or in a flush; the caller runs each before it takes the next."""
        yield self.rounds.due(kind, step, group, along)

    def check_schedule(self, schedule: Schedule) -> None:
        """Raises ValueError unless the method can continue with this schedule."""
        self.supports.require("new_schedule", self.name, repr(schedule))

    def follow_schedule(self) -> None:
        """Adapts to a schedule that has replaced another."""

    def regroup(self, change: Change) -> None:
        """Continues with the current workers of the group. Collective.

        If more workers are lost, it is called again with all changes since the last complete one.
        """
        self.state.regroup(change)
        self.counting.make_levels()

    def description(self) -> list[str]:
        """Lines that must be equal on a worker that joins."""
        return self.state.description(self)

    # A step and a flush

    def after_step(self, params: Params, step: int, along: Sequence[Companion]) -> bool:
        """Runs the rounds that are due after a step; returns whether the workers met."""
        self._prepare_step(params)
        return self._run_step(self.trained.of(params), step, self.group_due(step), along)

    def _prepare_step(self, params: Params) -> None:
        if self.begins_itself and self.comm is not NON_MEMBER and not self.begun:
            self.begin(params)
        if self._unequal_start is not None:
            raise MismatchError(
                "with outer= or merge=, workers must begin with equal parameters, but "
                f"{self._unequal_start!r} differs: use one seed on all ranks, load the same file, "
                "or call flush() before the first step to start from their mean"
            )
        self.state.replaced.require_restored()

    def _run_step(
        self,
        arenas: Sequence[Arena],
        step: int,
        group: Communicator | None,
        along: Sequence[Companion],
    ) -> bool:
        self._record_step(step)
        if group is None:
            return False
        with self.counting.waiting():
            return self.synchronize(arenas, "round", step, group, along)

    def _record_step(self, step: int) -> None:
        counting = self.counting
        outer = self.arrays.optimizer
        if outer is not None and step > counting.initial_steps:
            outer.count_step()
        # Ranks that wait for this one print it.
        self.comm.progress[0] = step - counting.jumped
        if counting.batches.feed.has_sampler:
            counting.count_batch()

    def synchronize(
        self,
        arenas: Sequence[Arena],
        kind: Kind,
        step: int,
        group: Communicator,
        along: Sequence[Companion],
    ) -> bool:
        """Runs the rounds after a step, or a flush; returns whether workers met. Collective."""
        rounds = self.rounds
        rounds.announce(arenas, group, kind, step)
        had_round = False
        for due in self.rounds_due(arenas, kind, step, group, along):
            had_round = rounds.run(self, arenas, due)
            if had_round and due.done and self.guard.verify is not None:
                rounds.watch.verify(arenas, due)
        # A step of streaming may only apply a result.
        return had_round or self.arrays.are_of_fragments

    def flush(self, params: Params, along: Sequence[Companion] = ()) -> bool:
        if self.comm is NON_MEMBER:
            return False
        with self.as_arenas(params, self.comm) as arenas:
            if not self.begun:
                self.begin(params if are_arenas(params) else arenas)
            self.synchronize(self.trained.of(arenas), "flush", self.step, self.comm, along)
            if self._unequal_start is not None:
                self.reset()
                self.begin(arenas)
        return True

    def mean_of(self, params: Params) -> Any:
        arenas = as_arenas(params)
        names = [name for arena in arenas for name in arena]
        if twice := [name for name, times in Counter(names).items() if times > 1]:
            raise ValueError(f"arenas must have distinct names, got {min(twice)!r} in two")
        if not self.begun and self.step and set(names).issuperset(self.trained.order):
            # The mean may depend on the state that was loaded.
            self.begin(arenas)
        # Methods find their own arrays by the number of an arena in training.
        whole = self.trained.known.whole if self.trained.known else ()
        trained = self.trained.of(whole if set(arenas) <= set(whole) else arenas)
        copies = [FlatArrays(arena.layout, arena.read().copy()) for arena in trained]
        if self.comm is not NON_MEMBER:
            self.evaluate(copies)
        averaged = {name: values for copy in copies for name, values in copy.items()}
        return {
            name: averaged[name] if name in averaged else arena[name].copy()
            for arena in arenas
            for name in arena
        }

    def spread_of(self, params: Params) -> float:
        if not self.is_collective:
            raise ValueError(f"spread_of needs workers that meet in rounds, got {self!r}")
        if self.comm is NON_MEMBER:
            return 0.0
        arrays, mean = self._arrays_and_mean(params)
        square = 0.0
        for name, array in arrays.items():
            difference = array.astype(np.float64) - mean[name].astype(np.float64)
            square += float(np.vdot(difference, difference))
        # As text, since JSON has no NaN or infinity.
        squares = self.comm.collect_ranks(repr(square), label="the spread")
        return math.sqrt(sum(map(float, squares)) / self.comm.size)

    def _arrays_and_mean(self, params: Params) -> tuple[Mapping[str, Array], Mapping[str, Array]]:
        mean = self.mean_of(params)
        views = (arena.layout.views(arena.read()) for arena in as_arenas(params))
        return {name: array for of_arena in views for name, array in of_arena.items()}, mean

    # The parameters

    def as_arenas(
        self, params: Params, group: Communicator | None
    ) -> AbstractContextManager[Sequence[Arena]]:
        """A block with the arenas for ``params``, before a collective of ``group`` or of none."""
        return nullcontext(as_arenas(params))

    def begin(self, params: Params) -> None:
        if self.comm is NON_MEMBER:
            return
        trained = self.trained
        with self.as_arenas(params, self.comm if self.keeps_arrays else None) as arenas:
            is_loaded = self.keeps_arrays and self._loaded_step == self.step
            if is_loaded and trained.are(arenas, trained.frozen):
                return
            self._unequal_start = None
            unequal = None
            compares = are_of_numpy(arenas) or any(arena.checks_start for arena in arenas)
            if compares and self._needs_equal_start():
                unequal = first_unequal(self.comm, trained.of(arenas), "begin()")
            if unequal is not None and self.step > 0:
                # The workers have taken local steps, as in a job that only restores the step.
                trained.reset()
            else:
                self._unequal_start = unequal
            trained.begin(arenas)

    def _needs_equal_start(self) -> bool:
        """Whether ``begin`` must compare the workers, whose parameters become one anchor."""
        return False

    def continue_with(
        self, params: Params, *, frozen: Collection[str] = (), by_name: bool = True
    ) -> None:
        if self.comm is NON_MEMBER:
            return
        with self.as_arenas(params, self.comm) as arenas:
            self.trained.continue_with(arenas, frozen, self.begin, by_name=by_name)

    def has_begun_with(self, params: Params, *, frozen: Collection[str] = ()) -> bool:
        """Whether ``continue_with`` has nothing to do for these arguments."""
        if self.comm is NON_MEMBER:
            return True
        known = self.trained.known
        if known is not None and params is known.whole and params:
            return self.trained.are(params, frozen)
        arenas = self._known_arenas(params)
        return bool(arenas) and self.trained.are(arenas, frozen)

    def _known_arenas(self, params: Params) -> Sequence[Arena]:
        return as_arenas(params)

    def reset(self) -> None:
        self.trained.reset()
        self._unequal_start = None
        self._loaded_step = None

    # The state

    @property
    def is_catching_up(self) -> bool:
        """Whether this worker joins later, and still runs what the others ran before their loop."""
        return self.comm is not NON_MEMBER and (self.comm.joining or self.replaced_at == self.step)

    def state_dict(self) -> dict[str, Any]:
        return self.state.saved()

    def load_state_dict(self, state_dict: Mapping[str, Any]) -> None:
        self.state.load(from_npz(state_dict))
        self._unequal_start = None
        self._loaded_step = self.step
        self.counting.sample_check.reset()
        for listener in self.rounds.listeners:
            listener.after_load()

    def resized_state(self, saved: SavedStates) -> dict[str, Any]:
        return self.state.resized(saved)

    def start_period(self) -> None:
        """Discards what was counted since the last round, after the step was set."""
        self.counting.settle_all()
        self.counting.sample_check.reset()
        if self.outer is not None:
            self.outer.begin_round()

    # What the wrapper asks

    @property
    def step(self) -> int:
        return self.counting.step

    @property
    def outer(self) -> OuterOptimizer | None:
        return self.arrays.optimizer

    @property
    def guard(self) -> Guard:
        return self.rounds.watch.guard

    @property
    def begun(self) -> bool:
        """Whether ``begin`` was called, if the method needs that."""
        return self.arrays.begun

    @property
    def keeps_arrays(self) -> bool:
        """Whether it has arrays for the parameters between rounds, such as an anchor."""
        return self.arrays.are_needed

    @property
    def runs_in_background(self) -> bool:
        """Whether training continues during its rounds, whose errors then come later."""
        return False

    @property
    def takes_the_mean(self) -> bool:
        """Whether it has no outer optimizer, no codec and no ``merge``."""
        return self.arrays.are_plain

    @property
    def moves_unchanged(self) -> bool:
        """Whether a codec or weight decay moves a parameter that no worker has changed."""
        return bool(getattr(self.outer, "hyperparameters", {}).get("weight_decay"))

    def check_companions(self, along: Sequence[Companion]) -> None:
        """Raises ValueError if rounds cannot average these with the parameters."""
        if along:
            given = ", ".join(companion.words for companion in along)
            self.supports.require("companions", self.name, given)

    def allow_uneven(self, allowed: bool) -> None:
        """Sets whether workers may run out of data; from now on, this one takes steps again."""
        if allowed:
            self.supports.require("uneven", self.name)
        self.counting.ledger.allow_uneven(allowed, self.step)

    def role(self) -> tuple[int, bool]:
        """This worker's unique number, and whether it should do what only one worker does."""
        return self.comm.rank, self.comm.rank == 0

    def meet_for_change(self) -> None:
        """Waits for workers that take other numbers of steps, before parameters change."""

    def close(self) -> None:
        """Ends threads that outlast a flush; not collective."""
