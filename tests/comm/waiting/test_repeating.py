"""Turns beside the caller: how often, what they are told, and how they end."""

from __future__ import annotations

import threading
import time

import pytest

from localsgd import solo
from localsgd.comm.waiting import Beside
from support.watchdog import TEST_S, WAIT_S

pytestmark = pytest.mark.main


def test_turns_are_told_what_the_last_took_and_end_themselves() -> None:
    """The second turn is told of the first, which works for 20 ms; the third is the last."""
    told, ended = list[float](), threading.Event()

    def turn(took_s: float) -> float | None:
        told.append(took_s)
        if len(told) == 1:
            until = time.thread_time() + 0.02
            while time.thread_time() < until:
                pass
        if len(told) == 3:
            ended.set()
        return 0.0 if len(told) < 3 else None

    beside = Beside(turn)
    assert ended.wait(WAIT_S)
    beside.close()
    assert len(told) == 3
    assert told[0] == 0.0 and told[1] >= 0.02 > told[2]


def test_closing_ends_a_long_nap_and_no_turn_comes_after_it() -> None:
    """It would end after the test's own limit."""
    turns, first = list[float](), threading.Event()

    def turn(took_s: float) -> float | None:
        turns.append(took_s)
        first.set()
        return 10 * TEST_S

    beside = solo().beside(turn)
    assert first.wait(WAIT_S)
    beside.close()
    assert len(turns) == 1


def test_time_without_a_simulation_is_the_machines() -> None:
    before, comm = time.monotonic(), solo()
    assert before <= comm.now() <= comm.computed() <= time.monotonic()
