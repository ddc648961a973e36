"""Records that one worker writes and others read: whole, or not at all."""

from __future__ import annotations

import os
from collections.abc import Callable
from itertools import count
from typing import Any

import numpy as np
import pytest

from localsgd.averagers.decoupled.records import Record, Shapes, Twin
from localsgd.comm.memory.memfd import create_block

SHAPES: Shapes = [(1000, np.dtype(np.float64)), (3, np.dtype(np.float32))]
ONE: Shapes = [(1, np.dtype(np.float64))]


def made() -> tuple[Record, Record, Any]:
    memory = np.zeros(Record.nbytes(2, SHAPES), np.uint8)
    return Record(memory, 2, SHAPES), Record(memory, 2, SHAPES), memory


def test_what_was_written_is_read() -> None:
    writer, reader, _ = made()
    arrays: list[Any] = [np.arange(1000.0), np.ones(3, np.float32)]
    writer.write([7, -1], arrays)
    into: list[Any] = [np.zeros(1000), np.zeros(3, np.float32)]
    assert reader.read(into) == reader.words() == [7, -1]
    assert [array.tolist() for array in into] == [array.tolist() for array in arrays]
    writer.note(1, 5)
    assert reader.word(1) == 5


def test_a_reader_never_sees_half_of_a_record() -> None:
    """It is written between two arrays that somebody reads; then a write ends after its words."""
    writer, reader, _ = made()
    writer.write([1, 1], [np.full(1000, 1), np.full(3, 1)])

    class Interrupting:
        """Is filled as an array would be, and has another record written first."""

        def __setitem__(self, key: object, value: object) -> None:
            writer.write([2, 2], [np.full(1000, 2), np.full(3, 2)])

    places: list[Any] = [np.zeros(1000), Interrupting()]
    assert reader.read(places) is None
    assert reader.read([]) == [2, 2]
    with pytest.raises(ValueError, match="broadcast"):
        writer.write([3, 3], [np.zeros(7), np.zeros(3)])
    assert reader.words() is None
    assert reader.read([]) is None


def test_a_torn_record_leaves_what_was_before_and_is_written_again() -> None:
    """Its writer was killed as it wrote 3: what is read is 2, then 4."""
    memory: Any = np.zeros(Twin.nbytes(2, SHAPES), np.uint8)
    writer, reader = Twin(memory, 2, SHAPES), Twin(memory, 2, SHAPES)
    into: list[Any] = [np.zeros(1000), np.zeros(3, np.float32)]
    for number in (1, 2):
        writer.write([number, number], [np.full(1000, number), np.full(3, number)])
    writer.open().arrays[0][:500] = 3
    assert reader.newest.read(into) == [2, 2]
    assert {*into[0].tolist(), *into[1].tolist()} == {2.0}
    writer.write([4, 4], [np.full(1000, 4), np.full(3, 4)])
    assert reader.newest.read(into) == [4, 4]
    assert {*into[0].tolist(), *into[1].tolist()} == {4.0}
    writer.write([5, 5], [np.full(1000, 5), np.full(3, 5)])
    assert reader.newest.words() == [5, 5]


def test_only_the_complete_version_uses_memory() -> None:
    """Each has 4 MB; the pages with counters remain."""
    shapes: Shapes = [(1 << 20, np.dtype(np.float32))]
    memory, (_, file), _ = create_block(Twin.nbytes(1, shapes))
    twin = Twin(memory, 1, shapes)
    for number in (1, 2, 3):
        twin.write([number], [np.full(1 << 20, number, np.float32)])
        assert 4 << 20 <= os.fstat(file).st_blocks * 512 < 5 << 20
    assert {*twin.newest.arrays[0].tolist()} == {3.0}


def interrupted(
    monkeypatch: pytest.MonkeyPatch, look: int, write: Callable[[Twin], object]
) -> Twin:
    """Has 1 and 2, and is written as somebody looks at its counters for the so-manieth time."""
    twin = Twin(np.zeros(Twin.nbytes(1, ONE), np.uint8), 1, ONE)
    for number in (1, 2):
        twin.write([number], [np.zeros(1)])
    looks = count(1)

    def looked_at(real: Callable[..., int]) -> Callable[..., int]:
        def found(*args: Any) -> int:
            if next(looks) == look:
                write(twin)
            return real(*args)

        return found

    assert Record.sequence.fget is not None
    monkeypatch.setattr(Record, "sequence", property(looked_at(Record.sequence.fget)))
    monkeypatch.setattr(Record, "word", looked_at(Record.word))
    return twin


def write_half(twin: Twin, number: int) -> None:
    """Its words, and no array."""
    with pytest.raises(ValueError, match="broadcast"):
        twin.write([number], [np.zeros(2)])


@pytest.mark.parametrize("look", range(1, 9))
def test_what_is_newest_never_goes_back(monkeypatch: pytest.MonkeyPatch, look: int) -> None:
    def write(twin: Twin) -> None:
        twin.write([3], [np.zeros(1)])
        write_half(twin, 4)

    twin = interrupted(monkeypatch, look, write)
    found = [twin.word(0), twin.word(0)]
    assert found[0] in (2, 3) and found[1] == 3


@pytest.mark.parametrize("look", range(1, 7))
def test_what_is_newest_is_read_while_more_is_written(
    monkeypatch: pytest.MonkeyPatch, look: int
) -> None:
    twin = interrupted(monkeypatch, look, lambda twin: write_half(twin, 3))
    assert twin.newest.read([np.zeros(1)]) == [2]
