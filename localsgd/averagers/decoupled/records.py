"""``Record``: data in shared memory that one worker writes and others read without a lock.

A counter is odd while the record is written. A reader checks it before and after, and discards what
it has read if the counter has changed. (This relies on atomic aligned words, and on processors that
keep the order of stores, as the flags of ``comm`` do.)
"""

from __future__ import annotations

import threading
from collections.abc import Sequence
from itertools import accumulate
from typing import Any

import numpy as np

from localsgd.comm.communicator import Array
from localsgd.comm.memory import free_pages

type Shapes = Sequence[tuple[int, np.dtype[Any]]]

_ALIGNED = 64


class Record:
    """Counters and arrays in a block of memory.

    Attributes:
        arrays: the arrays in that memory, shapes ``(n,)``.
    """

    def __init__(self, memory: Array, words: int, shapes: Shapes) -> None:
        """
        Args:
            memory: bytes, shape ``(nbytes(words, shapes),)``, initially zero.
            words: the number of counters.
            shapes: length and dtype of every array.
        """
        lengths = _lengths(words, shapes)
        begins = [0, *accumulate(lengths)]
        head = memory[: (1 + words) * 8].view(np.int64)
        self._sequence, self._words = head[:1], head[1:]
        self.arrays: list[Array] = [
            memory[begin : begin + count * dtype.itemsize].view(dtype)
            for begin, (count, dtype) in zip(begins[1:], shapes, strict=False)
        ]

    @staticmethod
    def nbytes(words: int, shapes: Shapes) -> int:
        """The size of a record in bytes, a multiple of a cache line."""
        return sum(_lengths(words, shapes))

    def write(self, words: Sequence[int], arrays: Sequence[Array]) -> None:
        """Writes the first counters, and all arrays. Only for the record's writer."""
        self.open()
        for mine, given in zip(self.arrays, arrays, strict=True):
            mine[...] = given
        self.close(words)

    def open(self, after: int = 0) -> None:
        """Begins a write, whose sequence counter is to be larger than ``after``.

        Readers get nothing until ``close``.
        """
        # It is already odd if the last writer was killed while writing.
        self._sequence[0] = (max(self.sequence, after) + 1) | 1

    def close(self, words: Sequence[int]) -> None:
        """Writes the first counters, and ends the write."""
        self._words[: len(words)] = words
        self._sequence[0] += 1

    def note(self, index: int, value: int) -> None:
        """Sets one counter that does not depend on the others. Only for the record's writer."""
        self._words[index] = value

    @property
    def sequence(self) -> int:
        """The sequence counter: odd while the record is written, and different after each write."""
        return int(self._sequence[0])

    def word(self, index: int) -> int:
        """One counter; the record may be in the middle of a write."""
        return int(self._words[index])

    def words(self) -> list[int] | None:
        """The counters; None while the record is written."""
        return self.read([])

    def read(self, into: Sequence[Array]) -> list[int] | None:
        """Copies the arrays, and returns the counters; None while the record is written."""
        before = int(self._sequence[0])
        if before % 2:
            return None
        words: list[int] = self._words.tolist()
        for target, mine in zip(into, self.arrays, strict=False):
            target[...] = mine
        return words if int(self._sequence[0]) == before else None


class Twin:
    """Two records: one is complete, and the next version is written to the other one.

    So if a writer is killed while writing, the previous version remains. Between two writes, only
    the complete record uses memory.

    Attributes:
        lock: held by the threads of a process while they write.
    """

    def __init__(self, memory: Array, words: int, shapes: Shapes) -> None:
        """The arguments are those of ``Record``."""
        half = Record.nbytes(words, shapes)
        self._records = [Record(memory[i * half : (i + 1) * half], words, shapes) for i in (0, 1)]
        self.lock = threading.Lock()

    @staticmethod
    def nbytes(words: int, shapes: Shapes) -> int:
        """The size in bytes."""
        return 2 * Record.nbytes(words, shapes)

    @property
    def newest(self) -> Record:
        """The complete record. It may be replaced meanwhile, which the reader notices."""
        while True:
            sequences = [record.sequence for record in self._records]
            # Both are complete for a moment at the end of a write.
            complete = [sequence for sequence in sequences if sequence % 2 == 0]
            if complete:
                return self._records[sequences.index(max(complete))]

    def word(self, index: int) -> int:
        """One counter of the complete record."""
        while True:
            record = self.newest
            before, value = record.sequence, record.word(index)
            if before % 2 == 0 and record.sequence == before:
                return value

    def read(self, into: Sequence[Array]) -> list[int]:
        """Copies the arrays of the complete record, and returns its counters."""
        words = None
        # The record may be replaced meanwhile.
        while words is None:
            words = self.newest.read(into)
        return words

    def open(self) -> Record:
        """The record for the next version. Only for the writer, who then calls ``close``."""
        newest = self.newest
        record = self._other(newest)
        record.open(after=newest.sequence)
        return record

    def close(self, words: Sequence[int]) -> None:
        """Replaces the complete record by the one that was opened."""
        before = self.newest
        self._other(before).close(words)
        before.open()
        for array in before.arrays:
            free_pages(array)

    def write(self, words: Sequence[int], arrays: Sequence[Array]) -> None:
        """Writes a new version. Only for the writer."""
        for mine, given in zip(self.open().arrays, arrays, strict=True):
            mine[...] = given
        self.close(words)

    def _other(self, record: Record) -> Record:
        one, other = self._records
        return other if record is one else one


def _lengths(words: int, shapes: Shapes) -> list[int]:
    sizes = [(1 + words) * 8, *(count * dtype.itemsize for count, dtype in shapes)]
    return [-(-size // _ALIGNED) * _ALIGNED for size in sizes]
