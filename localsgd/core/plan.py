"""``StepPlan``: what an averager knows of its next steps, so that they need not find it out again.

After a step that has asked all parts of the averager, it records when the next round is due. The
steps before that round only count. A round that takes a plain mean leaves a ``RoundPlan``, with
which later rounds are two calls: a kernel finds the program's arrays, and the group's plan averages
them.

A plan changes no result, state or message. Whatever it does not cover is an unplanned step, which
has all checks. Ranks need not agree on which steps they have planned.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING, Any, NamedTuple, cast
from weakref import ref

from localsgd.arrays import Arena, as_arenas
from localsgd.arrays.borrowed import BorrowedArena
from localsgd.arrays.templates import template_of, template_of_flat
from localsgd.comm import NotFiniteError, NoWeight, native
from localsgd.comm.communicator import Array, Communicator
from localsgd.comm.groups.group import Group, PlannedMean
from localsgd.core.engine import Engine
from localsgd.core.guard import named_error
from localsgd.core.listeners import Companion
from localsgd.core.plain_arrays import LazyArrays, PlainArrays
from localsgd.core.schedules import Foreseeable

if TYPE_CHECKING:
    from localsgd.comm.native._kernels import Template


def is_builtin(kind: type) -> bool:
    """Whether localsgd defines this class, and not the program."""
    return kind.__module__.startswith("localsgd.")


class RoundPlan(NamedTuple):
    """The plain mean of one arena in one group.

    Attributes:
        arena: a ``BorrowedArena`` if the program passes plain arrays.
        template: of these arrays, or else of the arena's buffer.
        level: that of the group.
    """

    arena: ref[Arena]
    template: Template
    group: Group
    level: int
    mean: PlannedMean


class StepPlan:
    """The steps of one averager up to its next round."""

    def __init__(self, engine: Engine, plans_steps: bool) -> None:
        """``plans_steps`` is False if a part must see every step."""
        self._engine = engine
        self._plans_steps = plans_steps
        self._rounds: dict[Communicator, RoundPlan] = {}
        # The first step that it covers, and the last, which has a round.
        self._first_step = self._round_step = 0
        # What the last unplanned step has seen; there are no plain arrays if it had arenas.
        self._schedule: Any = None
        self._has_local_steps = False
        self._needs_begin = False
        self._params_type: Any = None
        # The type of a sequence's first entry, which tells arenas from plain arrays; else None.
        self._entry_type: type | None = None
        self._plain_arrays: PlainArrays | None = None
        self._arenas: list[ref[Arena]] = []
        self._arena_ids: list[int] = []

    def __reduce__(self) -> tuple[Any, ...]:
        """A copy of the averager plans its own steps."""
        return StepPlan, (self._engine, self._plans_steps)

    def take_step(self, params: Any, along: Sequence[Companion]) -> bool | None:
        """As ``average_parameters``; returns None, and does nothing, if that is not planned."""
        counting = self._engine.counting
        schedule: Any = counting.schedule
        step = counting.step + 1
        if (
            not self._first_step <= step <= self._round_step
            or schedule is not self._schedule
            or type(params) is not self._params_type
            or counting.batches.feed.has_sampler
            or (self._needs_begin and not self._engine.arrays.begun)
        ):
            return None
        plain_arrays = self._plain_arrays
        entry_type = self._entry_type
        if plain_arrays is None:
            # Other arenas have not been checked.
            ids = [id(params)] if entry_type is None else [*map(id, params)]
            if ids != self._arena_ids:
                return None
        elif entry_type is not None and not (params and type(params[0]) is entry_type):
            return None
        planned_round = None
        if step == self._round_step:
            planned_round = None if along else self._find_round(params, step)
            if planned_round is None:
                return None
        if plain_arrays is not None and plain_arrays.calls_to_watch and self._has_local_steps:
            plain_arrays.watch_turns(params)
        # Ranks that wait for this one print it.
        counting.comm.progress[0] = step - counting.jumped
        had_round = planned_round is not None and self._run_round(*planned_round, step)
        counting.step = step
        counting.ledger.of_step = None
        if planned_round is not None:
            self._first_step = step + 1
            self._round_step = schedule.next_due(step)
        return had_round

    def _find_round(self, params: Any, step: int) -> tuple[RoundPlan, Sequence[Array]] | None:
        """The plan of a round and its arrays; None if these differ, or if it needs other parts."""
        engine = self._engine
        counting = engine.counting
        rounds = engine.rounds
        level = self._schedule.level_due(step) if len(counting.levels) > 1 else 0
        plan = self._rounds.get(counting.levels[level])
        if (
            plan is None
            or (arena := plan.arena()) is None
            or rounds.observers
            or rounds.internal_observers
            or counting.participation is not None
            or engine.trained.frozen
            or native.kernels is None
            or not plan.group.can_run(plan.mean)
        ):
            return None
        if self._plain_arrays is not None:
            if not self._plain_arrays.has_only(arena):
                return None
            tree = params() if type(params) is LazyArrays else params
        elif self._arena_ids == [id(arena)]:
            tree = arena.flat
        else:
            return None
        arrays = native.kernels.matching_arrays(tree, plan.template)
        return None if arrays is None else (plan, arrays)

    def _run_round(self, plan: RoundPlan, arrays: Sequence[Array], step: int) -> bool:
        """What ``Rounds.run`` does for a plain mean. Collective."""
        rounds = self._engine.rounds
        ledger = self._engine.counting.ledger
        if rounds.sample_check.is_active:
            rounds.sample_check.check_round(plan.level, plan.group, step)
        label = f"round after step {step}"
        weight = ledger.weight(plan.level, step)
        try:
            moved = plan.group.run_planned(plan.mean, arrays, label, weight)
        except NoWeight:
            if not rounds.expects_no_weight(plan.group):
                raise
            return False
        except NotFiniteError as error:
            raise named_error(error, cast(Arena, plan.arena()), label) from None
        ledger.settle(plan.level, step)
        rounds.count_round(plan.group, "round", step, moved)
        return True

    def plan_steps(self, params: Any, plain_arrays: PlainArrays | None) -> None:
        """Call it after an unplanned step, with the object that has checked its plain arrays."""
        counting = self._engine.counting
        schedule: Any = counting.schedule
        is_foreseeable = self._plans_steps and isinstance(schedule, Foreseeable)
        if not is_foreseeable or not is_builtin(type(schedule)):
            return
        # The last of the first steps may have a round that the schedule does not know.
        if counting.step < counting.initial_steps:
            return
        if plain_arrays is not self._plain_arrays:
            self._rounds.clear()
        if plain_arrays is None:
            self._watch_arenas(as_arenas(params))
        self._schedule = schedule
        self._has_local_steps = getattr(schedule, "period", None) != 1
        self._needs_begin = not self._engine.arrays.are_plain
        self._params_type = type(params)
        self._entry_type = type(params[0]) if isinstance(params, Sequence) and params else None
        self._plain_arrays = plain_arrays
        self._first_step = counting.step + 1
        self._round_step = schedule.next_due(counting.step)

    def _watch_arenas(self, arenas: Sequence[Arena]) -> None:
        self._arenas = [self._weak(arena) for arena in arenas]
        self._arena_ids = [*map(id, arenas)]

    def _weak(self, arena: Arena) -> ref[Arena]:
        """A reference that ends all plans with the arena, so that they do not keep its memory."""
        owner = ref(self)

        def discard_plans(_: object) -> None:
            # This may run within a step, which must still find its round.
            if (plan := owner()) is not None:
                plan._params_type = None
                plan._rounds = {}

        return ref(arena, discard_plans)

    def plan_round(self, params: object, arenas: Sequence[Arena], group: Communicator) -> None:
        """Call it after an unplanned round of these arenas, and after ``plan_steps``."""
        if not (self._plans_steps and native.kernels and len(arenas) == 1 and type(group) is Group):
            return
        if self._engine.trained.frozen:
            return
        (arena,) = arenas
        known = self._rounds.get(group)
        if known is not None and known.arena() is arena and group.can_run(known.mean):
            return
        # Plans for former groups or parameters would keep their memory.
        self._rounds = {
            level: plan
            for level in self._engine.counting.levels
            if (plan := self._rounds.get(level)) is not None
            and plan.arena() is arena
            and plan.group.can_run(plan.mean)
        }
        if self._takes_plain_mean(group) and (plan := self._new_round(params, arena, group)):
            self._rounds[group] = plan

    def _takes_plain_mean(self, group: Group) -> bool:
        arrays = self._engine.arrays
        guard = self._engine.rounds.watch.guard
        if guard.not_finite == "leave out" or guard.verify is not None:
            return False
        # Only rounds of all workers have outer steps, codecs and merges.
        is_plain = arrays.optimizer is None and arrays.merges is None and not arrays.are_needed
        return is_plain or group is not self._engine.counting.comm

    def _new_round(self, params: object, arena: Arena, group: Group) -> RoundPlan | None:
        finite = self._engine.rounds.watch.guard.not_finite is not None
        is_borrowed = self._plain_arrays is not None and isinstance(arena, BorrowedArena)
        if is_borrowed:
            mean = group.plan_mean(arena.layout.sizes, arena.dtype, finite=finite)
        elif not hasattr(arena, "average"):
            mean = group.plan_mean((arena.layout.count,), arena.dtype, arena.flat, finite=finite)
        else:
            return None
        if mean is None:
            return None
        if is_borrowed:
            template = template_of(params() if type(params) is LazyArrays else params, arena.layout)
        else:
            template = template_of_flat(arena.flat)
        level = self._engine.counting.level_of(group)
        return RoundPlan(self._weak(arena), template, group, level, mean)
