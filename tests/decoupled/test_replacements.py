"""Who is started in the place of lost workers, as the one who leads sees it."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any

import numpy as np

from localsgd.averagers.decoupled.admission import Admission, Replacements
from localsgd.averagers.decoupled.handshake import Secret
from localsgd.averagers.decoupled.invitation import Endpoint
from localsgd.averagers.decoupled.roster import GONE, HAD, RESTS, Roster


class Leading:
    """What worker ``me`` knows of four that began, each on its host, and starts.

    Attributes:
        now: seconds.
        started: the numbers of those that it has started, all of which run.
    """

    def __init__(self, me: int) -> None:
        self.now, self.started = 0.0, list[int]()
        self.pages = {its: np.zeros(HAD, np.int64) for its in range(5)}
        self.roster = Roster(me, [[0], [1], [2], [3]], self.pages, 60.0, lambda: self.now)
        endpoints = {me: Endpoint(("here",), 1)}
        mirror: Any = SimpleNamespace(roster=self.roster, endpoints=endpoints)
        admission = Admission(mirror, Secret("the key"), (), 9, memoryview(b"\0"))
        self.replacements = Replacements(admission, self._call)

    def _call(self, facts: Any) -> Any:
        self.started.append(facts["worker"])
        return lambda: True


def test_nobody_is_started_for_one_who_was_let_in_by_who_led_before() -> None:
    """Rank 1 was lost, and worker 4 has come for it, to rank 0 first, which is lost then, too."""
    leading = Leading(2)
    roster, look = leading.roster, leading.replacements.look
    for worker in (1, 0):
        roster.lose(worker, "it has ended")
        look()
    assert leading.started == []
    roster.admit(4, leading.pages[4], is_replacement=True)
    leading.now += 60
    look()
    look()
    assert len(leading.started) == 1


def test_nobody_is_started_where_the_first_workers_have_come_to_their_end() -> None:
    """Worker 4 has heard that of rank 0 alone; who would come now could not stay."""
    leading = Leading(4)
    roster = leading.roster
    roster.admit(4, leading.pages[4], is_replacement=True)
    for word in (RESTS, GONE):
        leading.pages[0][word] = 1
    for worker in range(4):
        roster.lose(worker, "it has ended")
        leading.replacements.look()
        leading.now += 60
    leading.replacements.look()
    assert roster.leads and leading.started == []
