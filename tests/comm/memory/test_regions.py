"""The table of shared memory: any part of a buffer is found in it, however many there are."""

from __future__ import annotations

import gc
import sys
from collections.abc import Callable
from types import FrameType
from typing import Any

import numpy as np
import pytest

from localsgd.comm.memory import Regions

pytestmark = pytest.mark.main


def lines_run(work: Callable[[], object]) -> int:
    """How many lines of Python a call takes."""
    count, before = 0, sys.gettrace()

    def trace(frame: FrameType, event: str, argument: Any) -> Any:
        nonlocal count
        count += event == "line"
        return trace

    # A collection would run the finalizers of earlier tests.
    gc.disable()
    sys.settrace(trace)
    try:
        work()
    finally:
        sys.settrace(before)
        gc.enable()
    return count


def filled(count: int) -> tuple[Regions, list[np.ndarray]]:
    regions = Regions()
    buffers = [np.zeros(4, np.uint8) for _ in range(count)]
    for number, buffer in enumerate(buffers):
        regions.add(buffer, number, {}, frozenset([0]))
    return regions, buffers


def test_a_buffer_is_found_in_as_many_steps_among_2000_as_among_10() -> None:
    def steps(count: int) -> int:
        regions, buffers = filled(count)
        return max(lines_run(lambda b=b: regions.holding(b)) for b in buffers[:: count // 10])

    assert steps(2000) <= steps(10)


def test_parts_are_found_and_what_is_gone_is_not() -> None:
    regions, buffers = filled(5)
    found = [regions.holding(buffer[2:]) for buffer in buffers]
    assert [region and region.number for region in found] == [0, 1, 2, 3, 4]
    assert regions.holding(np.zeros(4, np.uint8)) is None
    del buffers[1], buffers[2]
    found = [regions.holding(buffer[:2]) for buffer in buffers]
    assert [region and region.number for region in found] == [0, 2, 4]
