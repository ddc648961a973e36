"""``ModelAverager``: counts local steps, and averages the workers' parameters when a round is due.

No other class counts steps. An averager has a schedule, a group of workers, and a rule for what to
do with the mean: nothing, an outer optimizer (DiLoCo, SlowMo, FedOpt), or the ``update_of`` of a
subclass. Such a rule gets the mean of this rank's shard in small blocks, before it is written back.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Collection, Mapping, Sequence
from typing import TYPE_CHECKING, Any, ClassVar, TypeAlias, TypedDict, TypeVar

from localsgd.arrays import Arena, Arenas, FlatArrays, as_arenas, without
from localsgd.averagers.compressed_rounds import CompressedRounds
from localsgd.averagers.guard import RAISING, Guard, Watch
from localsgd.averagers.hooks import WATCHERS, Companion
from localsgd.averagers.merges import Merges
from localsgd.averagers.outer_steps import Counts, OuterSteps
from localsgd.averagers.participation import Participation, checked_participation
from localsgd.averagers.rounds import Ledger, Rounds
from localsgd.averagers.state import Hyperparameters
from localsgd.checks import agreed_among, agreed_at_once, words_of, workers_of
from localsgd.comm import NON_MEMBER, Codec
from localsgd.comm.contract import Array, Communicator, Traffic
from localsgd.outer import OuterOptimizer
from localsgd.schedules import DecidingSchedule, Schedule, every
from localsgd.store import Kept, Owner, Parameter, Parameters

if TYPE_CHECKING:
    from localsgd.averagers.moves import MovesAverager

S = TypeVar("S", bound=Schedule)
# Makes a method, as ``merge(schedule, comm=comm)``.
Merge: TypeAlias = "Callable[..., MovesAverager]"


def agreed_schedule(comm: Communicator, prepare: Callable[[], S]) -> S:
    """Makes a schedule with ``prepare``, and checks that it is valid and equal on all workers."""
    return agreed_among(comm, "schedules", prepare, lambda schedule: [words_of(schedule)])


class Options(TypedDict, total=False):
    """The options that most averagers have; ``ModelAverager`` explains them."""

    outer: OuterOptimizer | None
    compress: Codec | None
    error_feedback: bool
    guard: Guard | None
    merge: Merge | None


class ModelAverager(Rounds):
    """Averages the parameters of all workers whenever a schedule says so.

    Attributes:
        meets: whether all workers have a round after the same step.
        comes: whether this worker was started separately and joined the others.
    """

    meets: ClassVar[bool] = True
    # Whether rounds can average buffers and the state of optimizers, too.
    _has_companions: ClassVar[bool] = True
    # Whether a round computes the workers' mean, which ``update_of`` and outer steps can change.
    _has_mean: ClassVar[bool] = True
    _follows_any_schedule: ClassVar[bool] = True
    # Counted steps that this worker did not take, so that they need no time in a simulation.
    _skipped: int = 0

    def __init__(
        self,
        schedule: Schedule,
        comm: Communicator | None = None,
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
            comm: the workers that take part; None means ``localsgd.world()``. A worker outside
                (``NON_MEMBER``) counts its steps and never communicates.
            outer: the outer optimizer for rounds of all workers; None takes their mean.
            compress: how hosts compress their changes in a round of all workers; None sends the
                parameters uncompressed.
            error_feedback: whether values that a codec has lost are sent in later rounds.
            participation: which workers contribute to a round of all; None: all of them. It does
                not apply to ``mean_of`` and flushes.
            guard: what a round does about NaN and infinity; None ignores them.
            merge: a subclass of ``MovesAverager`` whose ``merge`` replaces the mean in rounds of
                all workers, with its arguments, as in ``partial(LowRankAverager, rank=2)``.

        Raises:
            TypeError: if ``schedule`` has no ``due``, ``outer`` is no outer optimizer, ``compress``
                no codec, or ``guard`` no guard.
            ValueError: for an outer optimizer with a codec that sends few of the values.
            MismatchError: on every rank, if they differ.
        """
        has_mean = self._has_mean and merge is None
        if not has_mean and type(self).update_of is not ModelAverager.update_of:
            raise TypeError(
                f"{type(self).__name__} must not define update_of, which only works in averagers "
                "whose rounds take the mean"
            )
        self.comm = comm = workers_of(comm)
        self.comes = comm is not NON_MEMBER and comm.called is not None
        if self.comes and self.meets:
            raise ValueError(
                "a worker can only join a running job that trains with DecoupledDiLoCo, got a "
                f"{type(self).__name__}"
            )

        def checked_schedule() -> Schedule:
            self._check_schedule(schedule)
            if isinstance(schedule, DecidingSchedule):
                schedule.restart()
            return schedule

        def checked_outer() -> OuterOptimizer | None:
            if outer is not None and not isinstance(outer, OuterOptimizer):
                raise TypeError(f"outer must be an optimizer of localsgd.outer, got {outer!r}")
            return outer

        def checked_method() -> MovesAverager | None:
            method = merge(every(1), comm=comm) if callable(merge) else None
            if merge is not None and not hasattr(method, "merge"):
                raise TypeError(
                    "merge must be a subclass of MovesAverager, or one with its arguments as in "
                    f"partial(LowRankAverager, rank=2), got {merge!r}"
                )
            if method is not None and (compress is not None or method.outer is not None):
                raise ValueError(
                    f"with merge={type(method).__name__}, pass a codec to that class and outer= to "
                    f"{type(self).__name__}, got one of them at the other place"
                )
            return method

        def lines(made: object) -> list[str]:
            return [repr(made)]

        with agreed_at_once(comm):
            self._schedule = agreed_schedule(comm, checked_schedule)
            self.participation = agreed_among(
                comm, "participations", lambda: checked_participation(participation, comm), lines
            )
            self._watch = Watch(guard, comm, equal=self._equal, leaves_out=self._leaves_out)
            self._optimizer = agreed_among(comm, "outer optimizers", checked_outer, lines)
            self._compressed = CompressedRounds(compress, comm, error_feedback=error_feedback)
            self._compressed.agree(outer)
            self._given_method = agreed_among(comm, "merges", checked_method, lines)
        self._method = None if self._given_method is None else Owner(self._given_method)
        self._initial_steps = max(
            int(getattr(schedule, name, 0)) for name in ("synchronous_steps", "warmup_steps")
        )
        self.step = self.rounds = 0
        self.traffic, self.observers = Traffic(), []
        self._levels, self._ledger = [comm], Ledger(1)
        self._counts, self._frozen, self._order = Counts(), [], []
        self._outer = OuterSteps(outer if has_mean else None, comm, self._counts)
        self._kept, self._entries, self._joining = Kept(comm), {}, {}
        self._hyperparameters = {} if outer is None else {"outer": Hyperparameters(outer)}
        if self._given_method is not None and self._has_mean:
            self._merge_by(self._given_method)
        for watch in WATCHERS:
            watch(self)

    def _merge_by(self, method: MovesAverager) -> None:
        self._method, self._merges = Owner(method), Merges(method, self.outer, self._counts)
        self._declare(method.key, self._merges.kept)

    @property
    def outer(self) -> OuterOptimizer | None:
        """The outer optimizer for rounds of all workers; None takes their mean."""
        return self._optimizer

    @property
    def schedule(self) -> Schedule:
        """When rounds are due; you can replace it, equally on all ranks, as by ``every(8)``.

        Raises:
            ValueError: on assignment, if this averager cannot follow it.
        """
        return self._schedule

    @schedule.setter
    def schedule(self, schedule: Schedule) -> None:
        self._check_schedule(schedule)
        if not self._follows_any_schedule:
            raise ValueError(
                f"the schedule of {type(self).__name__} cannot be replaced, got {schedule!r}: "
                "call flush() and continue with a new one"
            )
        self._schedule = schedule
        self._follow_schedule()

    def _follow_schedule(self) -> None:
        """Adapts to a schedule that has replaced another."""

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
        raise AttributeError(
            f"the period cannot be set, got {period!r}: set schedule = every({period!r}) "
            "on all ranks"
        )

    @property
    def takes_the_mean(self) -> bool:
        """Whether it has no outer optimizer, no codec and no ``merge``."""
        return self.outer is None and self._method is None and not self._compressed.wanted

    @property
    def begun(self) -> bool:
        """Whether ``begin`` was called, if there is an outer optimizer or a codec."""
        if self._merges is not None and not self._merges.kept.begun:
            return False
        return self._outer.kept.begun and self._compressed.kept.begun and self._kept.begun

    def has_begun_with(self, params: Arenas, *, frozen: Collection[str] = ()) -> bool:
        """Whether ``continue_with`` has nothing to do for these arguments."""
        known, names = self._parameters, sorted(frozen) if self._leaves_out_frozen else []
        if known is None or not self.begun:
            return self.comm is NON_MEMBER
        return known.whole == as_arenas(params) and known.frozen == self._frozen == names

    @property
    def _leaves_out_frozen(self) -> bool:
        return self.keeps_arrays or type(self).update_of is not ModelAverager.update_of

    def _trained(self, params: Arenas) -> tuple[Arena, ...]:
        """The arenas, or their sections without frozen parameters, on which rounds work."""
        arenas, known = as_arenas(params), self._parameters
        if known is not None and known.whole == arenas and known.frozen == self._frozen:
            return known.arenas
        return without(arenas, self._frozen)

    def begin(self, params: Arenas) -> None:
        """Starts from these parameters, which must be equal on all workers.

        Collective with an outer optimizer or a codec; otherwise it does nothing. The wrappers call
        it before their first step. After ``load_state_dict``, the loaded values are used instead.
        """
        if self.comm is not NON_MEMBER:
            parameters = Parameters(as_arenas(params), self._frozen)
            if self._method is not None and self._parameters is None:
                self._method().check_parameters(parameters.whole)
            if self.begun:
                self._counts.missed, self._order = {}, []
            order = parameters.checked_order(self._order)
            self._begin(parameters.arenas)
            self._parameters, self._order = parameters, order

    def _begin(self, arenas: Sequence[Arena]) -> None:
        """Creates the initial arrays for every parameter. Collective."""
        self._outer.kept.begin(arenas)
        self._compressed.begin(arenas)
        self._kept.begin(arenas)
        if self._merges is not None:
            self._merges.kept.begin(arenas)

    def continue_with(
        self, params: Arenas, *, frozen: Collection[str] = (), by_name: bool = True
    ) -> None:
        """Continues with other parameters, for example after a layer was unfrozen. Collective.

        Call it before the first local step with them. Parameters that were there before keep their
        outer state, new ones start without any, and removed ones are set to their mean. If training
        has not begun, this begins it.

        Args:
            frozen: parameters in these arenas that are not trained. They count as removed, so that
                no codec or outer step moves them. Rounds that only take the mean include them.
            by_name: whether a parameter in other memory is the same if name and shape are.
        """
        if self.comm is NON_MEMBER or self.has_begun_with(params, frozen=frozen):
            return
        now = Parameters(as_arenas(params), sorted(frozen) if self._leaves_out_frozen else [])
        before = self._parameters
        if now.frozen and not (self.step or self.begun or self._order):
            # No arrays are made for what is frozen from the start.
            names = [name for arena in now.arenas for name in arena]
            ModelAverager._mean(self, without(now.whole, names))
            self._frozen = now.frozen
        if before is None or not self.begun or not (before.whole or self.keeps_arrays):
            self.begin(now.whole)
        before = self._parameters
        assert before is not None
        if before.are_in(now.arenas):
            self._parameters, self._frozen = now, now.frozen
        else:
            self._change(before, now, before.origins(now.arenas, by_name=by_name))

    def _change(
        self, before: Parameters, now: Parameters, origins: Mapping[Parameter, Parameter]
    ) -> None:
        """Moves the state of the parameters that have an origin to their new places. Collective."""
        ModelAverager._mean(self, before.others(set(origins.values())))
        missed, counted = self._counts.missed, self._outer_steps()
        taken = {new: counted[old] - missed.get(old[1], 0) for new, old in origins.items()}
        left: dict[str, dict[Any, Any]] = {}
        for group in self._groups(before.arenas):
            for name, kept in group.kept.items():
                kept.leave(group.places, left.setdefault(name, {}))
        self._order, self._frozen = [], now.frozen
        self.begin(now.whole)
        for group in self._groups(now.arenas):
            for name, kept in group.kept.items():
                kept.carry(group.places, origins, left[name])
        ahead = {key[1]: steps - taken.get(key, 0) for key, steps in self._outer_steps().items()}
        self._counts.missed = {name: steps for name, steps in ahead.items() if steps}

    def average_parameters(self, params: Arenas, along: Sequence[Companion] = ()) -> bool:
        """Counts one local step; if a round is due, sets all workers to their mean.

            params = Σ weight · params / Σ weight    over the workers of ``group_due``

        Collective when a round is due: one comparison of the step, then one reduction per arena. If
        this raises an error, the step is not counted, and recorded samples are kept.

        Args:
            params: this worker's parameters; changed in place.
            along: other arrays to average with them, the same ones on all ranks.

        Returns:
            Whether there was a round.

        Raises:
            MismatchError: on every rank, if the ranks' steps differ, or only some record samples.
            NotFiniteError: on every rank, as ``guard`` says.
            RankFailure: if a worker died before the round.
        """
        arenas, step = self._trained(params), self.step + 1
        group = self.group_due(step)
        held = False
        if self.outer is not None and step > self._initial_steps:
            self.outer.count_step()
        # Ranks that wait for this one print it.
        self.comm.progress[0] = step - self._skipped
        if group is not None:
            self._announce(arenas, group, "round", step)
            held = self._hold(arenas, group, along, step)
        self.step = step
        self._ledger.of_step = None
        return held

    def _hold(
        self, arenas: Sequence[Arena], group: Communicator, along: Sequence[Companion], step: int
    ) -> bool:
        """Holds the rounds that are due after a step; returns whether there was one."""
        return self._round(arenas, group, along, "round", step)

    def sit_out(self, params: Arenas, along: Sequence[Companion] = ()) -> bool:
        """Counts a step of the other workers, which this one does not take since it is out of data.

        Otherwise like ``average_parameters``. In an ``uneven`` round, this worker's weight is that
        of its last steps, and 0 afterwards.
        """
        self._ledger.sit_out(self.step)
        return self.average_parameters(params, along) if along else self.average_parameters(params)

    def flush(self, params: Arenas, along: Sequence[Companion] = ()) -> bool:
        """Sets all workers to the weighted mean of their parameters. Collective.

        Use it at the end of training, and before you validate or save. It takes no outer step:
        directly after a round nothing changes, and the next outer step includes everything since
        the last one. Counts no step.

        Returns:
            Whether this worker takes part.

        Raises:
            MismatchError, RankFailure: as ``average_parameters``.
        """
        arenas = self._trained(params)
        if self.comm is NON_MEMBER:
            return False
        if not self.begun:
            self.begin(params)
        self._announce(arenas, self.comm, "flush", self.step)
        self._flush(arenas, along)
        return True

    def _flush(self, arenas: Sequence[Arena], along: Sequence[Companion]) -> None:
        self._round(arenas, self.comm, along, "flush", self.step)

    def mean_of(self, params: Arenas) -> dict[str, Array]:
        """The weighted mean of the workers' parameters, for evaluation between rounds. Collective.

        The workers' parameters, step counts and recorded samples do not change. Needs memory for a
        copy of the parameters.

        Args:
            params: the arenas with which this worker trains, or some of them.

        Returns:
            A new array for every parameter, equal on every rank.
        """
        arenas, mean = as_arenas(params), dict[str, Array]()
        names = [name for arena in arenas for name in arena]
        if twice := [name for name, times in Counter(names).items() if times > 1]:
            raise ValueError(f"arenas must have distinct names, got {min(twice)!r} in two")
        if not self.begun and self.step and set(names).issuperset(self._order):
            # The mean may depend on the state that was loaded.
            self.begin(arenas)
        # Methods find their own arrays by the number of an arena in training.
        whole = self._parameters.whole if self._parameters else ()
        trained = self._trained(whole if set(arenas) <= set(whole) else arenas)
        copies = [FlatArrays(arena.layout, arena.read().copy()) for arena in trained]
        if self.comm is not NON_MEMBER:
            self._mean(copies)
        averaged = {name: values for copy in copies for name, values in copy.items()}
        for arena in arenas:
            mean.update({n: averaged[n] if n in averaged else arena[n].copy() for n in arena})
        return mean

    def _mean(self, copies: Sequence[FlatArrays]) -> None:
        """Sets copies of all arenas to the workers' mean. Collective."""
        weight = self.comm.weight_of(self._ledger.weight(0, self.step))
        self._average(self.comm, copies, weight, f"the mean after step {self.step}")

    def group_due(self, step: int) -> Communicator | None:
        """The workers that this one averages with after local step ``step``, or None.

        Not collective; always returns the same for a step. If workers run out of data at different
        steps, a step must have a group on all of them or on none.
        """
        if self.comm is NON_MEMBER:
            return None
        return self.comm if self.schedule.due(step) or self._ends_synchrony(step) else None

    def next_group(self) -> Communicator | None:
        """The workers that this one averages with after its next step, or None."""
        return self.group_due(self.step + 1)

    def is_due(self) -> bool:
        """Whether there is a round after the next step."""
        return self.next_group() is not None

    def _ends_synchrony(self, step: int) -> bool:
        """Whether a round must follow this step, so that later ones start from equal parameters."""
        return not self.takes_the_mean and step == self._initial_steps > 0

    def check_companions(self, along: Sequence[Companion]) -> None:
        """Raises ValueError if rounds cannot average these with the parameters."""
        if along and not self._has_companions:
            raise ValueError(
                f"{type(self).__name__} can only average parameters, got "
                f"{', '.join(entry.words for entry in along)}: leave out state= and buffers=, or "
                "use a method with rounds of all workers, such as LocalSGD"
            )

    def set_off(self) -> None:
        """Starts work in the background after a round that is complete on all workers."""

    def __repr__(self) -> str:
        outer = "" if self.outer is None else f", outer={self.outer!r}"
        return f"{type(self).__name__}({self.schedule!r}{outer})"
