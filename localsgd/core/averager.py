"""``ModelAverager``: counts local steps, and averages the workers' parameters when a round is due.

No other class counts steps. An averager has a schedule, a group of workers, and a rule for what to
do with the mean: nothing, an outer optimizer (DiLoCo, SlowMo, FedOpt), or the ``update_of`` of a
subclass. Such a rule gets the mean of this rank's shard in small blocks, before it is written back.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext, suppress
from functools import cached_property
from typing import Any, ClassVar, TypeAlias, TypedDict

import numpy as np

from localsgd.arrays import Arena, FlatArrays, as_arenas
from localsgd.arrays.arena import are_arenas
from localsgd.arrays.resizing import SavedStates
from localsgd.arrays.trees import arrays_to_average, leaves, mapped
from localsgd.checks import (
    as_plain,
    checked_count,
    from_npz,
    workers_of,
)
from localsgd.comm import NON_MEMBER, Codec, MismatchError
from localsgd.comm.changes import Change
from localsgd.comm.codecs.levels import Levels
from localsgd.comm.communicator import Array, Communicator, Traffic, Update
from localsgd.comm.groups.conversion import CommLike
from localsgd.comm.reduction.formulas import sgd_step
from localsgd.core.counting import Ledger
from localsgd.core.guard import RAISING, Guard
from localsgd.core.listeners import Companion, Hold, Observer, announce
from localsgd.core.mean import Mean
from localsgd.core.options.adaptive_schedules import DecidingSchedule
from localsgd.core.options.kept_arrays import KeptArrays
from localsgd.core.options.merges import Merge
from localsgd.core.options.participation import Participation
from localsgd.core.plain_arrays import PlainArrays
from localsgd.core.plan import StepPlan, is_builtin
from localsgd.core.policy import StepPolicy, WarmupPolicy
from localsgd.core.refusals.replicas import are_of_numpy, first_unequal
from localsgd.core.schedules import Schedule, every, from_last_round
from localsgd.core.supports import Supports
from localsgd.core.wiring import build_engine
from localsgd.outer import OuterOptimizer

# Arenas or plain arrays. It is no union, since subclasses may accept only arenas.
Params: TypeAlias = Any


class Options(TypedDict, total=False):
    """The options that most averagers have; ``ModelAverager`` explains them."""

    outer: OuterOptimizer | None
    compress: Codec | None
    error_feedback: bool
    guard: Guard | None
    merge: Merge | None


class ModelAverager:
    """Averages the parameters of all workers whenever a schedule says so.

    Its methods take arenas, or plain numpy arrays: one, or nested lists, tuples and dicts. These
    change in place. They may be new in each step, strided, tied, and of different float dtypes.

    An exact average of identical parameters changes nothing, and threads, Open MPI and MPICH agree
    bit for bit. float16 and bfloat16 are averaged and stepped in float32, then rounded. Values of
    opposite sign near the largest number can overflow in a mean.

    Attributes:
        comm: the workers that take part, as a communicator of localsgd.
        supports: the options that this class works with.
        meets: whether all workers have a round after the same step.
        comes: whether this worker was started separately and joined the others.
        engine: the parts that count steps, run rounds and keep the state.
    """

    supports: ClassVar[Supports] = Supports()
    meets: ClassVar[bool] = True
    _arrays_type: ClassVar[type[KeptArrays]] = KeptArrays
    _has_default_comm = False
    # A parameter that has differed between the workers in ``begin``; a load may still follow.
    _unequal_start: str | None = None
    # The step of the last loaded state.
    _loaded_step: int | None = None

    def __init__(
        self,
        schedule: Schedule,
        comm: CommLike | None = None,
        *,
        outer: OuterOptimizer | None = None,
        compress: Codec | None = None,
        error_feedback: bool = True,
        participation: Participation | None = None,
        guard: Guard | None = RAISING,
        merge: Merge | None = None,
    ) -> None:
        """Collective: schedule, outer optimizer, codec and guard must be equal on all ranks.

        Args:
            schedule: when rounds are due, as in ``every(16)``; its ``repr`` is compared.
            comm: the workers that take part, as a communicator of localsgd or mpi4py. None means
                ``localsgd.world()``, and then an arena of a smaller group is refused. A worker
                outside (``NON_MEMBER`` or ``COMM_NULL``) counts its steps and never communicates.
            outer: the outer optimizer for rounds of all workers; None takes their mean.
            compress: how hosts compress their changes in a round of all workers; None sends the
                parameters uncompressed.
            error_feedback: whether values that a codec has lost are sent in later rounds.
            participation: which workers contribute to a round of all; None: all of them. It does
                not apply to ``mean_of`` and flushes.
            guard: what a round does about NaN and infinity; None ignores them.
            merge: replaces the mean in rounds of all workers: an object with ``merge``, and
                ``keeps`` if it has arrays, as ``MovesAverager`` describes them; or such a class
                with its arguments, as in ``partial(LowRankAverager, rank=2)``.

        Raises:
            TypeError: if ``schedule`` has no ``due``, ``outer`` is no outer optimizer, ``compress``
                no codec, or ``guard`` no guard.
            ValueError: for an outer optimizer with a codec that sends few of the values.
            MismatchError: on every rank, if they differ.
        """
        name, supports = type(self).__name__, self.supports
        has_mean = supports.update_of and merge is None
        has_update = type(self).update_of is not ModelAverager.update_of
        if has_update and not has_mean:
            raise TypeError(
                f"{name} must not define update_of, which only works in averagers whose rounds "
                "take the mean"
            )
        self.comm = comm = self._workers_of(comm)
        self.comes = comm is not NON_MEMBER and comm.called is not None
        if self.comes and self.meets:
            raise ValueError(
                "a worker can only join a running job that trains with DecoupledDiLoCo, got a "
                f"{name}"
            )

        def checked_schedule() -> Schedule:
            self._check_schedule(schedule)
            if isinstance(schedule, DecidingSchedule):
                schedule.restart()
            return schedule

        self.engine = build_engine(
            comm,
            checked_schedule,
            name=name,
            supports=supports,
            arrays_type=self._arrays_type,
            ledger=self._make_ledger(),
            ends_equal=supports.verify and not self.mix,
            outer=outer,
            compress=compress,
            error_feedback=error_feedback,
            participation=participation,
            guard=guard,
            merge=merge,
        )
        # The constructor runs again if torch's averager gets other workers.
        vars(self).pop("_step_plan", None)
        self.engine.arrays.has_update = has_update
        if self._has_default_comm:
            self.engine.trained.made_without_comm = name
        self._rule = self._make_rule()
        self._policy: StepPolicy = WarmupPolicy(self.engine.counting)
        announce(self)

    def _make_ledger(self) -> Ledger:
        """The sample counts for the constructor, which has not built ``engine`` yet."""
        return Ledger(1)

    def _make_rule(self) -> Mean[Any]:
        """How rounds combine the parameters; the constructor calls it once it has ``engine``."""
        return Mean(self)

    def _workers_of(self, comm: CommLike | None) -> Communicator:
        """The group for the constructor's argument; notes if the program has not chosen one."""
        self._has_default_comm |= comm is None
        return workers_of(comm)

    @cached_property
    def _plain_arrays(self) -> PlainArrays:
        return PlainArrays(self.engine)

    @cached_property
    def _step_plan(self) -> StepPlan:
        engine = self.engine
        outer = engine.arrays.optimizer
        plans_steps = (
            self.comm is not NON_MEMBER
            and self._rule.takes_plain_arrays
            and self._policy.end_step is None
            # A subclass may override any member that a plan skips.
            and is_builtin(type(self))
            and (outer is None or _ignores_steps(outer))
        )
        return StepPlan(engine, plans_steps)

    def _are_plain(self, params: Params) -> bool:
        return not are_arenas(params) and self._rule.takes_plain_arrays

    def _as_arenas(
        self, params: Params, group: Communicator | None
    ) -> AbstractContextManager[Sequence[Arena]]:
        """A block with the arenas for ``params``, before a collective of ``group`` or of none."""
        if self._are_plain(params):
            return self._plain_arrays.as_arenas(params, group)
        return nullcontext(as_arenas(params))

    # Steps and rounds

    def average_parameters(self, params: Params, along: Sequence[Companion] = ()) -> bool:
        """Counts one local step; if a round is due, sets all workers to their mean.

            params = Σ weight · params / Σ weight    over the workers of the round

        Collective when a round is due: the workers compare their steps, and then average. If
        this raises an error, the step is not counted, and recorded samples are kept.

        Args:
            params: this worker's parameters; changed in place.
            along: other arrays to average with them, the same ones on all ranks.

        Returns:
            Whether there was a round.

        Raises:
            TypeError, ValueError: naming an entry that is not a writeable array of floats.
            ValueError: if calls take turns between arrays of different names or shapes, or a round
                lacks ``record_samples`` after one that had it.
            MismatchError: on every rank, if steps or shapes differ, only some record samples, or
                ``begin`` got unequal parameters.
            NotFiniteError: on every rank, as ``guard`` says.
            RankFailure: if a worker died before the round.
        """
        had_round = self._step_plan.take_step(params, along)
        return self._take_unplanned_step(params, along) if had_round is None else had_round

    def _take_unplanned_step(self, params: Params, along: Sequence[Companion]) -> bool:
        """Takes a step with all checks, and then plans the next ones."""
        if self._rule.begins_itself and self.comm is not NON_MEMBER and not self.begun:
            self.begin(params)
        if self._unequal_start is not None:
            raise MismatchError(
                "with outer= or merge=, workers must begin with equal parameters, but "
                f"{self._unequal_start!r} differs: use one seed on all ranks, load the same file, "
                "or call flush() before the first step to start from their mean"
            )
        self.engine.state.replaced.require_restored()
        step = self.engine.counting.step + 1
        group = self.group_due(step)
        plain_arrays = None
        arenas: Sequence[Arena] = ()
        if not self._rule.takes_plain_arrays or are_arenas(params):
            arenas = self.engine.trained.of(params)
            had_round = self._step_with_arenas(arenas, group, along)
        elif self.comm is NON_MEMBER:
            had_round = self._step_with_arenas((), None, along)
        else:
            plain_arrays = self._plain_arrays
            if plain_arrays.needs_begin and not self.begun:
                self._begin_after_loading(params)
            if plain_arrays.calls_to_watch and self.period != 1:
                plain_arrays.watch_turns(params)
            if group is None and plain_arrays.are_checked:
                had_round = self._step_with_arenas((), None, along)
            else:
                with plain_arrays.as_arenas(params, group) as borrowed:
                    arenas = self.engine.trained.of(borrowed)
                    had_round = self._step_with_arenas(arenas, group, along)
        self._step_plan.plan_steps(params, plain_arrays)
        if had_round and group is not None:
            self._step_plan.plan_round(params, arenas, group)
        return had_round

    def _begin_after_loading(self, params: Params) -> None:
        """Begins again if loading a state has undone ``begin``, and otherwise raises ValueError."""
        if self.engine.trained.known is None or not self.engine.arrays.are_loaded:
            raise ValueError(
                "with outer=, compress= or merge=, the averager needs the initial parameters: "
                "call averager.begin(params) before the first local step"
            )
        self.begin(params)

    def _step_with_arenas(
        self,
        arenas: Sequence[Arena],
        group: Communicator | None,
        along: Sequence[Companion],
    ) -> bool:
        """Tells the parts that are in use of the step, runs its round, and counts it."""
        counting = self.engine.counting
        outer = self.engine.arrays.optimizer
        feed = counting.batches.feed
        step = counting.step + 1
        if outer is not None and step > counting.initial_steps:
            outer.count_step()
        # Ranks that wait for this one print it.
        self.comm.progress[0] = step - counting.jumped
        if feed.has_sampler:
            counting.count_batch()
        if self._policy.end_step is not None:
            self._policy.end_step(step)
        had_round = False
        if group is not None:
            with feed.waiting():
                had_round = self._synchronize(arenas, step, group, along)
        counting.step = step
        counting.ledger.of_step = None
        return had_round

    def _synchronize(
        self, arenas: Sequence[Arena], step: int, group: Communicator, along: Sequence[Companion]
    ) -> bool:
        """Runs the rounds after a step that is due; returns whether the workers met. Collective."""
        return self._rule.synchronize(arenas, "round", step, group, along)

    def sit_out(self, params: Params, along: Sequence[Companion] = ()) -> bool:
        """Counts a step of the other workers, which this one does not take since it is out of data.

        Otherwise like ``average_parameters``. In an ``uneven`` round, this worker's weight is that
        of its last steps, and 0 afterwards.
        """
        self.engine.counting.ledger.sit_out(self.step)
        return self.average_parameters(params, along) if along else self.average_parameters(params)

    def flush(self, params: Params, along: Sequence[Companion] = ()) -> bool:
        """Sets all workers to the weighted mean of their parameters. Collective.

        Use it at the end of training, and before you validate or save. It takes no outer step:
        directly after a round nothing changes, and the next outer step includes everything since
        the last one. Counts no step.

        Returns:
            Whether this worker takes part.

        Raises:
            MismatchError, RankFailure: as ``average_parameters``.
        """
        if self.comm is NON_MEMBER:
            return False
        with self._as_arenas(params, self.comm) as arenas:
            if not self.begun:
                self.begin(params if are_arenas(params) else arenas)
            trained = self.engine.trained.of(arenas)
            self._rule.synchronize(trained, "flush", self.step, self.comm, along)
            if self._unequal_start is not None:
                self.reset()
                self.begin(arenas)
        return True

    def mean_of(self, params: Params) -> Any:
        """The weighted mean of the workers' parameters, for evaluation between rounds. Collective.

        The workers' parameters, step counts and recorded samples do not change. Needs memory for a
        copy of the parameters.

        Args:
            params: the arenas or arrays with which this worker trains, or some of them.

        Returns:
            A new array for every parameter, equal on every rank: in a dict for arenas, and
            otherwise in the structure of ``params``.
        """
        if self._are_plain(params):
            return self._plain_arrays.mean_of(params)
        arenas, mean = as_arenas(params), dict[str, Array]()
        parameters, names = self.engine.trained, [name for arena in arenas for name in arena]
        if twice := [name for name, times in Counter(names).items() if times > 1]:
            raise ValueError(f"arenas must have distinct names, got {min(twice)!r} in two")
        if not self.begun and self.step and set(names).issuperset(parameters.order):
            # The mean may depend on the state that was loaded.
            self.begin(arenas)
        # Methods find their own arrays by the number of an arena in training.
        whole = parameters.known.whole if parameters.known else ()
        trained = parameters.of(whole if set(arenas) <= set(whole) else arenas)
        copies = [FlatArrays(arena.layout, arena.read().copy()) for arena in trained]
        if self.comm is not NON_MEMBER:
            self._rule.evaluate(copies)
        averaged = {name: values for copy in copies for name, values in copy.items()}
        for arena in arenas:
            mean.update({n: averaged[n] if n in averaged else arena[n].copy() for n in arena})
        return mean

    def spread_of(self, params: Params) -> float:
        """How far the workers are from their mean, as telemetry reports it. Collective.

            spread = √(Σ ‖params − mean_of(params)‖² / workers)

        It is equal on every rank, and changes nothing. It costs one more average, and memory for a
        copy of the parameters. A worker outside of the group gets 0.

        Raises:
            ValueError: in asynchronous training.
        """
        if not self.meets:
            raise ValueError(f"spread_of needs workers that meet in rounds, got {self!r}")
        if self.comm is NON_MEMBER:
            return 0.0
        if self._are_plain(params):
            # An iterator can be read only once.
            params = mapped(lambda leaf: leaf, params)
            mean = leaves(self.mean_of(params))
            arrays = arrays_to_average(params)
        else:
            mean = self.mean_of(params)
            views = (arena.layout.views(arena.read()) for arena in as_arenas(params))
            arrays = {name: array for of_arena in views for name, array in of_arena.items()}
        square = 0.0
        for name, array in arrays.items():
            difference = array.astype(np.float64) - mean[name].astype(np.float64)
            square += float(np.vdot(difference, difference))
        # As text, since JSON has no NaN or infinity.
        squares = self.comm.collect_ranks(repr(square), label="the spread")
        return math.sqrt(sum(map(float, squares)) / self.comm.size)

    def group_due(self, step: int) -> Communicator | None:
        """The workers that this one averages with after local step ``step``, or None.

        Not collective; always returns the same for a step. If workers run out of data at different
        steps, a step must have a group on all of them or on none.
        """
        if self.comm is NON_MEMBER:
            return None
        # After the first steps, so that later rounds start from equal parameters.
        is_last = step == self.engine.counting.initial_steps > 0 and not self.takes_the_mean
        return self.comm if self.schedule.due(step) or is_last or self._rule.is_due(step) else None

    def next_group(self) -> Communicator | None:
        """The workers that this one averages with after its next step, or None."""
        return self.group_due(self.step + 1)

    def is_due(self) -> bool:
        """Whether there is a round after the next step."""
        return self.next_group() is not None

    def update_of(self, index: int, arena: Arena) -> Update | None:
        """Returns a function that changes the mean of arena number ``index``, or None.

        It is called as ``update(part, mean)``, where ``mean`` has the averaged elements
        ``arena.flat[part]``, and changes ``mean`` in place. Each element is passed once, on one
        rank, which sends the result to the others; so do not read ``arena`` in it. An outer
        optimizer then starts from the result. ``update_of`` is called once in every round, but not
        in a flush.
        """
        return None

    @property
    def mix(self) -> float:
        """The share of its own parameters that a worker keeps in a round, in [0, 1]."""
        return 0.0

    def check_companions(self, along: Sequence[Companion]) -> None:
        """Raises ValueError if rounds cannot average these with the parameters."""
        if along:
            words = ", ".join(entry.words for entry in along)
            self.supports.require("companions", type(self).__name__, words)

    def __repr__(self) -> str:
        outer = "" if self.outer is None else f", outer={self.outer!r}"
        return f"{type(self).__name__}({self.schedule!r}{outer})"

    # For trainings: the members of ``StepPolicy``

    def before_gradients(self, hold: Hold) -> None:
        with self.engine.counting.waiting():
            self._policy.before_gradients(hold)

    @property
    def averages_gradients(self) -> bool:
        return self._policy.averages_gradients

    @property
    def gradient_codec(self) -> Codec | Levels | None:
        return self._policy.gradient_codec

    @property
    def leaves_out_gradients(self) -> bool:
        return self._policy.leaves_out_gradients

    @contextmanager
    def communicating(self) -> Iterator[None]:
        with self.engine.counting.waiting(), self._policy.communicating():
            yield

    def adjusting(self, optim: Any) -> AbstractContextManager[None]:
        return self._policy.adjusting(optim)

    def unadjusted(self) -> AbstractContextManager[None]:
        return self._policy.unadjusted()

    # What differs in asynchronous training

    def role(self) -> tuple[int, bool]:
        """This worker's unique number, and whether it should do what only one worker does."""
        return self.comm.rank, self.comm.rank == 0

    def meet_for_change(self) -> None:
        """Waits for workers that take other numbers of steps, before parameters change."""

    def end_background_work(self) -> None:
        """Ends threads that outlast a flush; not collective."""

    # The schedule

    @property
    def schedule(self) -> Schedule:
        """When rounds are due; you can replace it, equally on all ranks, as by ``every(8)``.

        That counts from the last round, and ``every(8, after=averager.step)`` from now. A load
        restores a new ``every``; after it, you must set any other new schedule again.

        Raises:
            ValueError: on assignment, if this averager cannot follow it.
        """
        return self.engine.counting.schedule

    @schedule.setter
    def schedule(self, schedule: Schedule) -> None:
        self._check_schedule(schedule)
        self.supports.require("new_schedule", type(self).__name__, repr(schedule))
        counting = self.engine.counting
        self.engine.state.replaced.record(schedule, counting.step)
        # Workers that take different numbers of steps meet at multiples of the period.
        if not counting.steps_differ:
            settled = counting.ledger.settled[0]
            schedule = from_last_round(schedule, counting.schedule, counting.step, settled)
        counting.schedule = schedule
        self._rule.follow_schedule()

    def _check_schedule(self, schedule: object) -> None:
        """Raises TypeError or ValueError unless this averager can follow the schedule."""
        if not isinstance(schedule, Schedule):
            raise TypeError(f"schedule must have due(step), as every(8) has, got {schedule!r}")

    @property
    def period(self) -> Any:
        """Steps per round, if the schedule has a period; to change it, replace the schedule."""
        return getattr(self.schedule, "period", None)

    @period.setter
    def period(self, period: Any) -> None:
        remedy = "call flush(), and continue with a new averager or method"
        with suppress(TypeError, ValueError):
            self.supports.require("new_schedule", type(self).__name__)
            self._check_schedule(every(period))
            remedy = f"on all ranks, set schedule = every({period!r}) in the averager"
            self._check_schedule(every(period, after=1))
            remedy = (
                f"on all ranks, set schedule = every({period!r}, after=averager.step) in the "
                "averager"
            )
        raise AttributeError(f"the period cannot be set, got {period!r}: {remedy}")

    # Counting

    @property
    def step(self) -> int:
        """The number of local steps so far."""
        return self.engine.counting.step

    @step.setter
    def step(self, step: int) -> None:
        self.engine.counting.step = as_plain(step)

    @property
    def participation(self) -> Participation | None:
        """Which workers contribute to a round of all; None: all of them."""
        return self.engine.counting.participation

    @participation.setter
    def participation(self, participation: Participation | None) -> None:
        self.engine.counting.participation = participation

    def gives_after(self, step: int) -> bool:
        """Whether this worker contributes to a round of all after that step."""
        return self.engine.counting.gives_after(step)

    def record_samples(self, count: int) -> None:
        """Adds to the samples since the last round, which are this worker's weight in the next one.

        Between two rounds, all workers must record samples, or none; without samples, all weights
        are equal. Once a round had samples, every later one needs them, so record in each step.
        A worker with 0 samples gets the result but does not contribute. The same applies to a
        worker that has skipped all its steps; if all have, there is no round. In a hierarchy, a
        level's weights are the samples since the last round of that level or a larger one.
        """
        self.engine.counting.record(checked_count("count", count, at_least=0))
        # Within ``uneven()``, the wrapper also records 0 for a worker that is out of data.
        if not self.engine.counting.ledger.uneven:
            self.engine.rounds.sample_check.is_active = True

    def take_back_samples(self) -> None:
        """Removes the samples recorded since the last step, for a step that this worker skips."""
        self.engine.counting.take_back()
        self.engine.rounds.sample_check.skipped_step = self.step + 1

    def take_back_samples_if(self, skipped: Any) -> None:
        """``take_back_samples`` if a boolean on a device is true, without waiting for it now."""
        self.engine.counting.take_back(skipped)

    def forget_samples(self) -> None:
        """Resets all counts, as after a round of all workers at the end of the current step."""
        self.engine.counting.ledger.settle(0, self.step + 1)

    def start_period(self) -> None:
        """Discards what was counted since the last round, after ``step`` was set."""
        self.engine.counting.settle_all()
        self.engine.rounds.sample_check.reset()
        if self.outer is not None:
            self.outer.begin_round()

    def has_samples(self, group: Communicator) -> bool:
        """Whether samples were recorded since the last round of this group, or of a larger one."""
        return self.engine.counting.has_samples(group)

    @property
    def samples_of_step(self) -> int | None:
        """The samples recorded since the last step, or those of an unequal batch; else None."""
        return self.engine.counting.samples_of_step

    def allow_uneven(self, allowed: bool) -> None:
        """Sets ``uneven``; from now on, this worker takes steps again."""
        if allowed:
            self.supports.require("uneven", type(self).__name__)
        self.engine.counting.ledger.allow_uneven(allowed, self.step)

    @property
    def uneven(self) -> bool:
        """Whether workers may run out of data (``allow_uneven``).

        Then a worker that has taken no step since the last round has weight 0, and if all workers
        of a group have weight 0, there is no round. The block ``with optimizer.uneven():`` of
        ``PostLocalSGDOptimizer`` sets this for you.
        """
        return self.engine.counting.ledger.uneven

    # What rounds have done

    @property
    def rounds(self) -> int:
        """The number of rounds since this averager was made."""
        return self.engine.rounds.count

    @rounds.setter
    def rounds(self, count: int) -> None:
        self.engine.rounds.count = count

    @property
    def traffic(self) -> Traffic:
        """The bytes that this worker has sent and received in rounds."""
        return self.engine.rounds.traffic

    @traffic.setter
    def traffic(self, traffic: Traffic) -> None:
        self.engine.rounds.traffic = traffic

    @property
    def observers(self) -> list[Observer]:
        """Objects that are called for every round, in this order; they change nothing."""
        return self.engine.rounds.observers

    @observers.setter
    def observers(self, observers: list[Observer]) -> None:
        self.engine.rounds.observers = observers

    @property
    def guard(self) -> Guard:
        """The checks in rounds."""
        return self.engine.rounds.watch.guard

    @property
    def left_out(self) -> bool:
        """Whether the last round left out this worker because of NaN or infinity."""
        return self.engine.rounds.watch.left_out

    # Parameters, and the arrays for them

    @property
    def outer(self) -> OuterOptimizer | None:
        """The outer optimizer for rounds of all workers; None takes their mean."""
        return self.engine.arrays.optimizer

    @property
    def takes_the_mean(self) -> bool:
        """Whether it has no outer optimizer, no codec and no ``merge``."""
        return self.engine.arrays.are_plain

    @property
    def keeps_arrays(self) -> bool:
        """Whether it has arrays for the parameters between rounds, such as an anchor."""
        return self.engine.arrays.are_needed

    @property
    def begun(self) -> bool:
        """Whether ``begin`` was called, if there is an outer optimizer or a codec."""
        return self.engine.arrays.begun

    def begin(self, params: Params) -> None:
        """Starts from these parameters, which must be equal on all workers.

        Collective with ``outer``, ``compress`` or ``merge``; otherwise it does nothing. The
        wrappers call it before their first step. Before or after ``load_state_dict``, the loaded
        values are used instead. Unequal parameters are an error with ``compress``; with ``outer``
        or ``merge`` the first step raises it, and a later start uses their mean.
        """
        if self.comm is NON_MEMBER:
            return
        engine = self.engine
        with self._as_arenas(params, self.comm if self.keeps_arrays else None) as arenas:
            is_loaded = self.keeps_arrays and self._loaded_step == self.step
            if is_loaded and engine.trained.are(arenas, engine.trained.frozen):
                return
            self._unequal_start = None
            unequal = None
            if self._needs_equal_start and are_of_numpy(arenas):
                unequal = first_unequal(self.comm, engine.trained.of(arenas), "begin()")
            if unequal is not None and self.step > 0:
                # The workers have taken local steps, as in a job that only restores the step.
                engine.trained.reset()
            elif unequal is not None:
                self._unequal_start = unequal
                vars(self).pop("_step_plan", None)
            engine.trained.begin(arenas)

    @property
    def _needs_equal_start(self) -> bool:
        """Whether ``begin`` must compare the workers, whose parameters become the anchor."""
        arrays = self.engine.arrays
        # Gossip has an anchor on each worker.
        has_one_anchor = self.meets and (self.supports.verify or arrays.are_of_fragments)
        # With a rate of 1 and no momentum, the result is the mean, whatever the anchor was.
        has_outer_step = self.outer is not None and self.outer.scalar_step() != (sgd_step, (0,))
        if not has_one_anchor or not (has_outer_step or arrays.merges is not None):
            return False
        # A loaded state or the first steps replace the anchor, and a codec compares by itself.
        is_replaced = self.step < self.engine.counting.initial_steps
        is_replaced |= any(kept.is_loaded for kept in arrays)
        return not (is_replaced or arrays.compressed.acts or self.comm.joining)

    def continue_with(
        self, params: Params, *, frozen: Collection[str] = (), by_name: bool = True
    ) -> None:
        """Continues with other parameters, for example after a layer was unfrozen. Collective.

        Call it before the first local step with them. Parameters that were there before keep their
        outer state, new ones start without any, and removed ones are set to their mean. If training
        has not begun, this begins it.

        The averager does not keep plain arrays, so call ``flush`` before you remove one. With
        ``outer``, ``compress`` or ``merge``, only ``frozen`` can change for them.

        Args:
            frozen: parameters in these arenas that are not trained. They count as removed, so that
                no codec or outer step moves them. Rounds that only take the mean include them.
            by_name: whether a parameter in other memory is the same if name and shape are.
        """
        if self.comm is NON_MEMBER:
            return
        with self._as_arenas(params, self.comm) as arenas:
            self.engine.trained.continue_with(arenas, frozen, self.begin, by_name=by_name)

    def reset(self) -> None:
        """Discards anchor, outer momentum and running rounds; ``begin`` must follow.

        Not collective. The step count stays.
        """
        self.engine.trained.reset()
        self._unequal_start = None
        self._loaded_step = None
        vars(self).pop("_step_plan", None)

    def has_begun_with(self, params: Params, *, frozen: Collection[str] = ()) -> bool:
        """Whether ``continue_with`` has nothing to do for these arguments."""
        if self.comm is NON_MEMBER:
            return True
        known = self.engine.trained.known
        if known is not None and params is known.whole and params:
            return self.engine.trained.are(params, frozen)
        arenas = (
            self._plain_arrays.fitting(params) if self._are_plain(params) else as_arenas(params)
        )
        return bool(arenas) and self.engine.trained.are(arenas, frozen)

    @property
    def has_started(self) -> bool:
        """Whether it has counted a step, or has a state that belongs to certain parameters."""
        return self.engine.trained.has_started

    @property
    def moves_unchanged(self) -> bool:
        """Whether a codec or weight decay moves a parameter that no worker has changed."""
        arrays = self.engine.arrays
        method = self if arrays.merges is None else arrays.merges.method
        codecs = [arrays.compressed.codec, getattr(method, "codec", None)]
        if any(_changes_zeros(codec) for codec in codecs if codec is not None):
            return True
        return bool(getattr(self.outer, "hyperparameters", {}).get("weight_decay"))

    # The state

    @property
    def shares_optimizer(self) -> bool:
        """Whether each rank also has only a part of the optimizer's state."""
        return self.engine.state.shares_optimizer

    @shares_optimizer.setter
    def shares_optimizer(self, shares: bool) -> None:
        self.engine.state.shares_optimizer = shares

    def state_dict(self) -> dict[str, Any]:
        """Everything that this rank needs to resume: JSON values, and arrays of outer steps.

        This includes the step, the schedule and its decisions, and for every level, the largest
        first, the samples and the step of its last round. It waits for running rounds.
        """
        return self.engine.state.saved()

    def load_state_dict(self, state_dict: Mapping[str, Any]) -> None:
        """Loads a ``state_dict`` and discards running rounds; not collective.

        Warns:
            UserWarning: if that run began with another schedule; this averager keeps its own.

        Raises:
            TypeError, ValueError: if it does not fit; nothing has changed then.
        """
        self.engine.state.load(from_npz(state_dict))
        self._unequal_start = None
        self._loaded_step = self.step
        self.engine.rounds.sample_check.reset()
        if self.engine.state.replaced.missing is not None:
            vars(self).pop("_step_plan", None)

    def resized_state(self, saved: SavedStates) -> dict[str, Any]:
        """This rank's state, from one that a group of another size or layout has saved. Collective.

        Outer state is divided again, with the same values. If the number of ranks has changed, all
        start from the mean, and samples recorded since the last round are dropped.
        """
        return self.engine.state.resized(saved)

    def words(self) -> list[str]:
        """Descriptions that must be equal on a worker that joins."""
        return self.engine.state.words(self)

    def regroup(self, change: Change) -> None:
        """Continues with the current workers of the group. Collective.

        If more workers are lost, it is called again with all changes since the last complete one.
        """
        self.engine.state.regroup(change)
        self._rule.follow_group(change)


def _changes_zeros(codec: Codec) -> bool:
    """Whether it decodes a zero to another number, as one that only sends signs does."""
    values = np.tile(np.array([0, 0.1, 1], np.float32), 16)
    message = np.empty(codec.encoded_bytes(values.size), np.uint8)
    codec.encode(values, message)
    codec.decode(message, values)
    return bool(values[::3].any())


def _ignores_steps(outer: OuterOptimizer) -> bool:
    return getattr(outer.count_step, "__func__", None) is OuterOptimizer.count_step


def adjusts_optimizer(averager: ModelAverager) -> bool:
    """Whether its ``adjusting`` can change the inner optimizer, so that a step needs that block."""
    is_overridden = getattr(averager.adjusting, "__func__", None) is not ModelAverager.adjusting
    return is_overridden or type(averager._policy) is not WarmupPolicy
