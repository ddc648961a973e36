"""``ModelAverager``: counts local steps, and asks its rule after each what to do.

A subclass is a constructor that chooses the schedule and the rule.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from contextlib import suppress
from typing import TYPE_CHECKING, Any, Protocol

from localsgd.arrays.resizing import SavedStates
from localsgd.checks import as_plain, checked_count, workers_of
from localsgd.comm import Codec
from localsgd.comm.communicator import Communicator, Traffic
from localsgd.comm.groups.conversion import CommLike
from localsgd.core.companions import Companion
from localsgd.core.guard import RAISING, Guard
from localsgd.core.listeners import Listener, announce, watched_flush
from localsgd.core.rule import Params
from localsgd.core.schedules import Schedule, check_is_schedule, every
from localsgd.core.wiring import MakeRule, agreed_setup, default_rule
from localsgd.outer import OuterOptimizer

if TYPE_CHECKING:
    from localsgd.core.wiring import Merge, Participation


class Adapter(Protocol):
    """Gets the program's parameters: the rule itself, or what converts tensors for it."""

    def after_step(self, params: Params, step: int, along: Sequence[Companion]) -> bool: ...

    def flush(self, params: Params, along: Sequence[Companion]) -> bool: ...

    def mean_of(self, params: Params) -> Any: ...

    def spread_of(self, params: Params) -> float: ...

    def begin(self, params: Params) -> None: ...

    def continue_with(self, params: Params, *, frozen: Collection[str], by_name: bool) -> None: ...

    def reset(self) -> None: ...

    def state_dict(self) -> dict[str, Any]: ...

    def load_state_dict(self, state_dict: Mapping[str, Any]) -> None: ...


class ModelAverager:
    """Averages the parameters of all workers whenever a schedule says so.

    Its methods take arenas, or plain numpy arrays: one, or nested lists, tuples and dicts. These
    change in place. They may be new in each step, strided, tied, and of different float dtypes.
    Entries that are None are skipped, and those of dicts are matched by name. With mpi4py's
    ``COMM_NULL``, an averager only counts steps.

    An exact average of identical parameters changes nothing, and threads, Open MPI and MPICH agree
    bit for bit. float16 and bfloat16 are averaged and stepped in float32, then rounded. Values of
    opposite sign near the largest number can overflow in a mean.

    Attributes:
        comm: the workers that take part, as a communicator of localsgd.
        counting: the step, the schedule, and the samples since the last round.
        rule: the method, with its arrays and its state.
        adapter: passes the program's parameters to the rule.
    """

    comm: Communicator
    _has_default_comm = False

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
        rule: MakeRule = default_rule,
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
            rule: the subclass of ``Rule`` that runs the rounds, for a method that is no ``merge``.

        Raises:
            TypeError: if ``schedule`` has no ``due``, ``outer`` is no outer optimizer, ``compress``
                no codec, or ``guard`` no guard.
            ValueError: for an outer optimizer with a codec that sends few of the values.
            MismatchError: on every rank, if they differ.
        """
        self.comm = self._workers_of(comm)
        setup = agreed_setup(
            type(self).__name__,
            schedule,
            self.comm,
            has_default_comm=self._has_default_comm,
            outer=outer,
            compress=compress,
            error_feedback=error_feedback,
            participation=participation,
            guard=guard,
            merge=merge,
        )
        self.counting = setup.counting
        self.rule = rule(setup)
        self.adapter: Adapter = self.rule
        announce(self)

    def _workers_of(self, comm: CommLike | None) -> Communicator:
        """The group for the constructor's argument; notes if the program has not chosen one."""
        self._has_default_comm |= comm is None
        return workers_of(comm)

    def __repr__(self) -> str:
        return repr(self.rule)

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
            ValueError: if calls take turns between different arrays, or a round lacks
                ``record_samples`` after one that had it.
            MismatchError: on every rank, if steps or shapes differ, only some record samples, or
                ``begin`` got unequal parameters.
            NotFiniteError: on every rank, as ``guard`` says.
            RankFailure: if a worker died before the round.
        """
        counting = self.counting
        step = counting.step + 1
        had_round = self.adapter.after_step(params, step, along)
        counting.step = step
        counting.ledger.of_step = None
        return had_round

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
        with watched_flush():
            return self.adapter.flush(params, along)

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
        return self.adapter.mean_of(params)

    def spread_of(self, params: Params) -> float:
        """How far the workers are from their mean, as telemetry reports it. Collective.

            spread = √(Σ ‖params − mean_of(params)‖² / workers)

        It is equal on every rank, and changes nothing. It costs one more average, and memory for a
        copy of the parameters. A worker outside of the group gets 0.

        Raises:
            ValueError: in asynchronous training.
        """
        return self.adapter.spread_of(params)

    def is_due(self) -> bool:
        """Whether there is a round after the next step."""
        return self.rule.next_group() is not None

    def record_samples(self, count: int) -> None:
        """Adds to the samples since the last round, which are this worker's weight in the next one.

        Between two rounds, all workers must record samples, or none; without samples, all weights
        are equal. Once a round had samples, every later one needs them, so record in each step.
        A worker with 0 samples gets the result but does not contribute. The same applies to a
        worker that has skipped all its steps; if all have, there is no round. In a hierarchy, a
        level's weights are the samples since the last round of that level or a larger one.
        """
        self.counting.record(checked_count("count", count, at_least=0))

    def gives_after(self, step: int) -> bool:
        """Whether this worker contributes to a round of all after that step."""
        return self.counting.gives_after(step)

    @property
    def step(self) -> int:
        """The number of local steps so far."""
        return self.counting.step

    @step.setter
    def step(self, step: int) -> None:
        self.counting.step = as_plain(step)

    @property
    def rounds(self) -> int:
        """The number of rounds so far; ``Checkpoints`` restores it, a state dict does not."""
        return self.rule.rounds.count

    @property
    def traffic(self) -> Traffic:
        """The bytes that this worker has sent and received in rounds."""
        return self.rule.rounds.traffic

    @property
    def listeners(self) -> list[Listener]:
        """The objects that are told of every round, in this order; append your own."""
        return self.rule.rounds.listeners

    # The schedule

    @property
    def schedule(self) -> Schedule:
        """When rounds are due; you can replace it, equally on all ranks, as by ``every(8)``.

        That counts from the last round, and ``every(8, after=averager.step)`` from now. A load
        restores a new ``every``; after it, you must set any other new schedule again.

        Raises:
            ValueError: on assignment, if this averager cannot follow it.
        """
        return self.counting.schedule

    @schedule.setter
    def schedule(self, schedule: Schedule) -> None:
        check_is_schedule(schedule)
        self.rule.check_schedule(schedule)
        self.rule.state.replaced.record(schedule, self.step)
        self.counting.replace_schedule(schedule)
        self.rule.follow_schedule()

    @property
    def period(self) -> Any:
        """Steps per round, if the schedule has a period; to change it, replace the schedule."""
        return self.counting.period

    @period.setter
    def period(self, period: Any) -> None:
        remedy = "call flush(), and continue with a new averager or method"
        with suppress(TypeError, ValueError):
            self.rule.check_schedule(every(period))
            remedy = f"on all ranks, set schedule = every({period!r}) in the averager"
            self.rule.check_schedule(every(period, after=1))
            remedy = (
                f"on all ranks, set schedule = every({period!r}, after=averager.step) in the "
                "averager"
            )
        raise AttributeError(f"the period cannot be set, got {period!r}: {remedy}")

    # Outer steps, and the parameters that they belong to

    @property
    def outer(self) -> OuterOptimizer | None:
        """The outer optimizer for rounds of all workers; None takes their mean."""
        return self.rule.outer

    def begin(self, params: Params) -> None:
        """Starts from these parameters, which must be equal on all workers.

        Collective with ``outer``, ``compress`` or ``merge``; otherwise it does nothing. The
        wrappers call it before their first step. Before or after ``load_state_dict``, the loaded
        values are used instead. Unequal parameters are an error with ``compress``; with ``outer``
        or ``merge`` the first step raises it, and a later start uses their mean.
        """
        self.adapter.begin(params)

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
        self.adapter.continue_with(params, frozen=frozen, by_name=by_name)

    def reset(self) -> None:
        """Discards anchor, outer momentum and running rounds; ``begin`` must follow.

        Not collective. The step count stays.
        """
        self.adapter.reset()

    # The state

    def state_dict(self) -> dict[str, Any]:
        """Everything that this rank needs to resume: JSON values, and arrays of outer steps.

        This includes the step, the schedule and its decisions, and for every level, the largest
        first, the samples and the step of its last round. It waits for running rounds.
        """
        return self.adapter.state_dict()

    def load_state_dict(self, state_dict: Mapping[str, Any]) -> None:
        """Loads a ``state_dict`` and discards running rounds; not collective.

        Warns:
            UserWarning: if that run began with another schedule; this averager keeps its own.

        Raises:
            TypeError, ValueError: if it does not fit; nothing has changed then.
        """
        self.adapter.load_state_dict(state_dict)

    def resized_state(self, saved: SavedStates) -> dict[str, Any]:
        """This rank's state, from one that a group of another size or layout has saved. Collective.

        Outer state is divided again, with the same values. If the number of ranks has changed, all
        start from the mean, and samples recorded since the last round are dropped.
        """
        return self.rule.resized_state(saved)


class OfRule[T]:
    """An attribute of an averager that stands for its rule's attribute of the same name."""

    def __set_name__(self, owner: type, name: str) -> None:
        self._name = name

    def __get__(self, averager: Any, owner: type | None = None) -> T:
        value: T = self if averager is None else getattr(averager.rule, self._name)  # type: ignore[assignment]
        return value

    def __set__(self, averager: Any, value: T) -> None:
        setattr(averager.rule, self._name, value)
