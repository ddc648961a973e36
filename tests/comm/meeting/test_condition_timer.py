"""Neighbours that are stopped, as one rank sees them."""

from __future__ import annotations

import pytest

from localsgd.comm.meeting import ConditionTimer

pytestmark = pytest.mark.main


def test_only_one_that_is_stopped_at_every_look_is_so_for_too_long() -> None:
    times = iter([0.0, 0.5, 1.0, 1.5, 10.0, 11.0, 12.0])
    stopped = ConditionTimer(2.0, lambda: next(times))
    assert [stopped.too_long(3, is_so=True) for _ in range(4)] == [False] * 4
    assert not stopped.too_long(3, is_so=False)
    assert [stopped.too_long(3, is_so=True) for _ in range(3)] == [False, False, True]


def test_a_pause_of_all_counts_for_a_second() -> None:
    """As of a machine that sleeps: nobody has looked meanwhile."""
    times = iter([0.0, 3600.0, 3600.5, 3601.0])
    stopped = ConditionTimer(2.0, lambda: next(times))
    assert [stopped.too_long(1, is_so=True) for _ in range(4)] == [False, False, False, True]


def test_each_neighbour_is_seen_for_itself() -> None:
    times = iter([0.0, 1.0, 1.0, 2.0])
    stopped = ConditionTimer(1.0, lambda: next(times))
    assert not stopped.too_long(1, is_so=True)
    assert not stopped.too_long(2, is_so=True)
    assert stopped.too_long(1, is_so=True)
    assert stopped.too_long(2, is_so=True)
