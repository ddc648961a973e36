"""``ReplacedSchedule``: lets a resumed job continue with a schedule that was set in training.

A job that starts with another schedule than the saved one did keeps its own, since the user has
changed it on purpose. Schedules are known by their descriptions.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from localsgd.checks import words_of
from localsgd.core.schedules import Schedule, parsed_every

_KEY = "first schedules"


class ReplacedSchedule:
    """Records whether the program has replaced an averager's schedule.

    Attributes:
        original: the constructor's schedule.
        is_replaced: whether the averager has had another one.
        missing: a schedule of the loaded state that only the program can set; else None.
    """

    def __init__(self, original: Schedule) -> None:
        self.original = original
        self.is_replaced = False
        self.missing: str | None = None
        # The constructor's schedule, and those that have replaced it before the first step.
        self._first = [words_of(original)]

    def record(self, schedule: Schedule, step: int) -> None:
        """Call it when the program sets a schedule after this step."""
        self.is_replaced = True
        self.missing = None
        if step == 0:
            words = words_of(schedule)
            self._first = [*(other for other in self._first if other != words), words]

    def entries(self) -> dict[str, Any]:
        """What a state needs in addition to the description of the current schedule."""
        return {_KEY: list(self._first)} if self.is_replaced else {}

    def applies(self, state: Mapping[str, Any], current: Schedule) -> bool:
        """Whether the schedule of this state should take the place of the current one."""
        saved = state.get("schedule")
        if saved == words_of(current):
            return False
        if _KEY not in state:
            # The job goes back to a checkpoint from before the replacement.
            return self.is_replaced and saved == self._first[-1]
        # The program may have set the saved period itself, but cannot know the last round.
        period = getattr(parsed_every(saved), "period", None)
        has_period = period is not None and words_of(current) == f"every({period})"
        return has_period or self._first[-1] in state[_KEY]

    def schedule_of(self, words: object) -> Schedule | None:
        """The schedule with this description; None if only the program can make it."""
        return self.original if words == words_of(self.original) else parsed_every(words)

    def load(self, state: Mapping[str, Any], missing: str | None) -> None:
        """Call it with a state whose schedule the averager has now, unless that is ``missing``."""
        self.missing = missing
        if _KEY in state:
            self.is_replaced = True
            self._first = [*(old for old in state[_KEY] if old not in self._first), *self._first]

    def require_restored(self) -> None:
        """Raises ValueError if a step would follow another schedule than the saved run."""
        if self.missing is not None:
            raise ValueError(
                f"the saved run had replaced its schedule by {self.missing}, but a load only "
                "restores every(…): set the averager's schedule on all ranks after the load"
            )
