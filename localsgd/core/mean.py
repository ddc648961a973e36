"""``Mean``: the rule of local SGD, which also takes plain arrays and plans its steps.

After a step with all checks, it records when the next round is due. The steps before that round
only count. A round that takes a plain mean leaves a ``RoundPlan``, with which later rounds are two
calls: a kernel finds the program's arrays, and the group's plan averages them.

A plan changes no result, state or message. Whatever it does not cover is an unplanned step. Ranks
need not agree on which steps they have planned.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from contextlib import AbstractContextManager
from functools import cached_property
from typing import Any, ClassVar, cast

from localsgd.arrays import Arena, as_arenas
from localsgd.arrays.arena import are_arenas
from localsgd.arrays.borrowed import BorrowedArena
from localsgd.arrays.templates import template_of, template_of_flat
from localsgd.arrays.trees import arrays_to_average, leaves, mapped
from localsgd.comm import NON_MEMBER, NotFiniteError, NoWeight, native
from localsgd.comm.communicator import Array, Communicator
from localsgd.comm.groups.group import Group
from localsgd.core.companions import Companion
from localsgd.core.guard import named_error
from localsgd.core.kept_arrays import KeptArrays
from localsgd.core.plain_arrays import LazyArrays, PlainArrays
from localsgd.core.plan import RoundPlan, StepPlan, is_builtin
from localsgd.core.rule import Params, Rule, Setup
from localsgd.core.schedules import Foreseeable
from localsgd.outer import OuterOptimizer


class Mean(Rule):
    """The weighted mean of arenas or plain arrays.

    Attributes:
        plans_steps: it is not inherited, since a subclass may override members that a plan skips.
    """

    takes_plain_arrays = True
    plans_steps: ClassVar[bool] = True

    def __init__(self, setup: Setup, arrays: KeptArrays | None = None) -> None:
        super().__init__(setup, arrays)
        self._plan = StepPlan()
        self._may_plan = (
            self.comm is not NON_MEMBER
            and vars(type(self)).get("plans_steps", False)
            and (setup.outer is None or _ignores_steps(setup.outer))
        )

    def after_step(self, params: Params, step: int, along: Sequence[Companion]) -> bool:
        plan = self._plan
        counting = self.counting
        plain_arrays = plan.plain_arrays
        # These conditions are in one function, since a call costs as much as all of them.
        is_planned = (
            plan.first_step <= step <= plan.round_step
            and counting.schedule is plan.schedule
            and type(params) is plan.params_type
            and not counting.batches.feed.has_sampler
            and (not plan.needs_begin or self.arrays.begun)
        )
        if is_planned and plain_arrays is None:
            # Other arenas have not been checked.
            ids = [id(params)] if plan.entry_type is None else [*map(id, params)]
            is_planned = ids == plan.arena_ids
        elif is_planned and plan.entry_type is not None:
            is_planned = bool(params) and type(params[0]) is plan.entry_type
        planned_round = None
        if is_planned and step == plan.round_step:
            planned_round = None if along else self._find_round(params, step)
            is_planned = planned_round is not None
        if not is_planned:
            return self._take_unplanned_step(params, step, along)

        if plain_arrays is not None and plain_arrays.calls_to_watch and plan.has_local_steps:
            plain_arrays.watch_turns(params)
        # Ranks that wait for this one print it.
        self.comm.progress[0] = step - counting.jumped
        if planned_round is None:
            return False
        had_round = self._run_planned_round(*planned_round, step)
        plan.first_step = step + 1
        plan.round_step = plan.schedule.next_due(step)
        return had_round

    def _take_unplanned_step(self, params: Params, step: int, along: Sequence[Companion]) -> bool:
        """Takes a step with all checks, and then plans the next ones."""
        self._prepare_step(params)
        group = self.group_due(step)
        plain_arrays = None
        arenas: Sequence[Arena] = ()
        if are_arenas(params):
            arenas = self.trained.of(params)
            had_round = self._run_step(arenas, step, group, along)
        elif self.comm is NON_MEMBER:
            had_round = self._run_step((), step, None, along)
        else:
            plain_arrays = self._plain_arrays
            if plain_arrays.needs_begin and not self.begun:
                self._begin_after_loading(params)
            if plain_arrays.calls_to_watch and self.counting.period != 1:
                plain_arrays.watch_turns(params)
            if group is None and plain_arrays.are_checked:
                had_round = self._run_step((), step, None, along)
            else:
                with plain_arrays.as_arenas(params, group) as borrowed:
                    arenas = self.trained.of(borrowed)
                    had_round = self._run_step(arenas, step, group, along)
        if self._may_plan:
            self._plan_steps(params, plain_arrays, step)
            if had_round and group is not None:
                self._plan_round(params, arenas, group)
        return had_round

    # Plain arrays

    @cached_property
    def _plain_arrays(self) -> PlainArrays:
        return PlainArrays(self.rounds, self.arrays, self.trained)

    def as_arenas(
        self, params: Params, group: Communicator | None
    ) -> AbstractContextManager[Sequence[Arena]]:
        if are_arenas(params):
            return super().as_arenas(params, group)
        return self._plain_arrays.as_arenas(params, group)

    def mean_of(self, params: Params) -> Any:
        return super().mean_of(params) if are_arenas(params) else self._plain_arrays.mean_of(params)

    def _arrays_and_mean(self, params: Params) -> tuple[Mapping[str, Array], Mapping[str, Array]]:
        if are_arenas(params):
            return super()._arrays_and_mean(params)
        # An iterator can be read only once.
        params = mapped(lambda leaf: leaf, params)
        mean = leaves(self.mean_of(params))
        return arrays_to_average(params), mean

    def _known_arenas(self, params: Params) -> Sequence[Arena]:
        return as_arenas(params) if are_arenas(params) else self._plain_arrays.fitting(params)

    def _begin_after_loading(self, params: Params) -> None:
        """Begins again if loading a state has undone ``begin``, and otherwise raises ValueError."""
        if self.trained.known is None or not self.arrays.are_loaded:
            raise ValueError(
                f"with outer=, compress=, merge= or a rule that keeps arrays, {self.name} needs "
                "the initial parameters: call averager.begin(params) before the first local step, "
                "also after a load"
            )
        self.begin(params)

    # Planned rounds

    def _find_round(self, params: Params, step: int) -> tuple[RoundPlan, Sequence[Array]] | None:
        """The plan of a round and its arrays; None if these differ, or if it needs other parts."""
        counting = self.counting
        steps = self._plan
        level = steps.schedule.level_due(step) if len(counting.levels) > 1 else 0
        plan = steps.rounds.get(counting.levels[level])
        if (
            plan is None
            or (arena := plan.arena()) is None
            or self.rounds.listeners
            or counting.participation is not None
            or self.trained.frozen
            or native.kernels is None
            or not plan.group.can_run(plan.mean)
        ):
            return None
        if steps.plain_arrays is not None:
            if not steps.plain_arrays.has_only(arena):
                return None
            tree = params() if type(params) is LazyArrays else params
        elif steps.arena_ids == [id(arena)]:
            tree = arena.flat
        else:
            return None
        arrays = native.kernels.matching_arrays(tree, plan.template)
        return None if arrays is None else (plan, arrays)

    def _run_planned_round(self, plan: RoundPlan, arrays: Sequence[Array], step: int) -> bool:
        """What ``Rounds.run`` does for a plain mean. Collective."""
        counting = self.counting
        ledger = counting.ledger
        if counting.sample_check.is_active:
            counting.check_samples(plan.level, plan.group, step)
        label = f"round after step {step}"
        weight = ledger.weight(plan.level, step)
        try:
            moved = plan.group.run_planned(plan.mean, arrays, label, weight)
        except NoWeight:
            if not self.rounds.expects_no_weight(plan.group):
                raise
            return False
        except NotFiniteError as error:
            raise named_error(error, cast(Arena, plan.arena()), label) from None
        ledger.settle(plan.level, step)
        self.rounds.count_round(plan.group, "round", step, moved)
        return True

    # Making plans

    def _plan_steps(self, params: Params, plain_arrays: PlainArrays | None, step: int) -> None:
        schedule = self.counting.schedule
        if not isinstance(schedule, Foreseeable) or not is_builtin(type(schedule)):
            return
        # The last of the first steps may have a round that the schedule does not know.
        if step >= self.counting.initial_steps:
            self._plan.cover(schedule, step, params, plain_arrays)
            self._plan.needs_begin = not self.arrays.are_plain

    def _plan_round(self, params: Params, arenas: Sequence[Arena], group: Communicator) -> None:
        if not native.kernels or len(arenas) != 1 or type(group) is not Group:
            return
        if self.trained.frozen:
            return
        (arena,) = arenas
        steps = self._plan
        known = steps.rounds.get(group)
        if known is not None and known.arena() is arena and group.can_run(known.mean):
            return
        # Plans for former groups or parameters would keep their memory.
        steps.rounds = {
            level: plan
            for level in self.counting.levels
            if (plan := steps.rounds.get(level)) is not None
            and plan.arena() is arena
            and plan.group.can_run(plan.mean)
        }
        if self._takes_plain_mean(group) and (plan := self._new_round(params, arena, group)):
            steps.rounds[group] = plan

    def _takes_plain_mean(self, group: Group) -> bool:
        if self.guard.not_finite == "leave out" or self.guard.verify is not None:
            return False
        # Only rounds of all workers have outer steps, codecs and merges.
        return self.arrays.are_inactive or group is not self.comm

    def _new_round(self, params: Params, arena: Arena, group: Group) -> RoundPlan | None:
        finite = self.guard.not_finite is not None
        is_borrowed = self._plan.plain_arrays is not None and isinstance(arena, BorrowedArena)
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
        level = self.counting.level_of(group)
        return RoundPlan(self._plan.weak(arena), template, group, level, mean)

    # What ends a plan, so that the next step has all checks

    def begin(self, params: Params) -> None:
        super().begin(params)
        if self._unequal_start is not None:
            self._plan = StepPlan()

    def reset(self) -> None:
        super().reset()
        self._plan = StepPlan()

    def load_state_dict(self, state_dict: Mapping[str, Any]) -> None:
        super().load_state_dict(state_dict)
        if self.state.replaced.missing is not None:
            self._plan = StepPlan()


def _ignores_steps(outer: OuterOptimizer) -> bool:
    return getattr(outer.count_step, "__func__", None) is OuterOptimizer.count_step
