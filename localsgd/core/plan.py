"""What ``Mean`` has recorded of its next steps, so that they need not find it out again."""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING, Any, NamedTuple
from weakref import ref

from localsgd.arrays import Arena, as_arenas
from localsgd.comm.communicator import Communicator
from localsgd.comm.groups.group import Group, PlannedMean
from localsgd.core.plain_arrays import PlainArrays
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
    """The steps up to the next round; a new one covers none.

    Attributes:
        first_step, round_step: the first step that it covers, and the last, which has a round.
        schedule, params_type, arena_ids: what the last unplanned step has seen.
        entry_type: the type of a sequence's first entry, which tells arenas from plain arrays.
        plain_arrays: has checked the program's arrays; None if it passes arenas.
        needs_begin: whether the steps are only valid while the rule has begun.
    """

    def __init__(self) -> None:
        self.rounds: dict[Communicator, RoundPlan] = {}
        self.first_step = 0
        self.round_step = 0
        self.schedule: Any = None
        self.has_local_steps = False
        self.needs_begin = False
        self.params_type: type | None = None
        self.entry_type: type | None = None
        self.plain_arrays: PlainArrays | None = None
        self.arena_ids: list[int] = []
        self._arenas: list[ref[Arena]] = []

    def __reduce__(self) -> tuple[Any, ...]:
        """A copy of the averager plans its own steps."""
        return StepPlan, ()

    def cover(
        self, schedule: Foreseeable, step: int, params: Any, plain_arrays: PlainArrays | None
    ) -> None:
        """Covers the steps after this one, if they get parameters like these."""
        if plain_arrays is not self.plain_arrays:
            self.rounds.clear()
        if plain_arrays is None:
            arenas = as_arenas(params)
            self._arenas = [self.weak(arena) for arena in arenas]
            self.arena_ids = [*map(id, arenas)]
        self.schedule = schedule
        self.has_local_steps = getattr(schedule, "period", None) != 1
        self.params_type = type(params)
        self.entry_type = type(params[0]) if isinstance(params, Sequence) and params else None
        self.plain_arrays = plain_arrays
        self.first_step = step + 1
        self.round_step = schedule.next_due(step)

    def weak(self, arena: Arena) -> ref[Arena]:
        """A reference that ends all plans with the arena, so that they do not keep its memory."""
        owner = ref(self)

        def discard_plans(_: object) -> None:
            # This may run within a step, which must still find its round.
            if (plan := owner()) is not None:
                plan.params_type = None
                plan.rounds = {}

        return ref(arena, discard_plans)
