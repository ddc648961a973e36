"""``SharedFragments``: published copies and merged fragments, in shared memory of a host.

Besides the parameters, there are three copies of every fragment:

- **A worker's published copy** (``Record``). The worker writes it after it has applied a merge, and
  does not change it until the next one. Meanwhile the fragment's owner may read it. While the
  worker applies that merge, it uses the same memory for intermediate results.
- **A host's last merge** (``Twin``), with the outer optimizer's state. All workers of the host may
  read it at any time, and read again if it was replaced meanwhile. Only the worker that stores the
  fragment for the host writes it. The owner computes the next merge in the second record, which
  uses memory only until that merge has replaced the last one.
- **A worker's anchor** (``Offer``): the last merge that it has applied. It is private.
"""

from __future__ import annotations

import threading
from collections.abc import Mapping, Sequence, Set
from itertools import accumulate
from typing import NamedTuple

import numpy as np

from localsgd.averagers.decoupled.records import Record, Shapes, Twin
from localsgd.averagers.decoupled.roster import HAD
from localsgd.comm.communicator import Array, Communicator
from localsgd.comm.dtypes import work_dtype

# The counters of a published copy: the merge on which it is based, the step after which it was
# made, the worker's samples (-1 if it records none) and steps since then, the time of a step, and
# the stage of the flush for which it was made, if any.
BASE, STEP, TOKENS, STEPS, STEP_NS, STAGE = range(6)
_OF_COPY = 6
# The counters of a merged fragment: its number, the number of outer steps, the last complete stage
# of a flush, the number of the merge to which the outer optimizer's state belongs, and the samples
# in all merges. They are followed by a row for every worker whose copy was merged: its number plus
# one, and its mark.
NUMBER, OUTER_STEPS, FLUSHED, WHOLE, SEEN = range(5)
_HEAD, _OF_ROW = 5, 5
_ROUND_BITS = 32


class Mark(NamedTuple):
    """The state of a worker's copies of a fragment.

    Attributes:
        given: the last merge that contains one; 0 if there is none.
        left_out: the last merge from which one was excluded.
        step: the step after which its last one was made.
        early_ns: how long that copy was there before the quorum.
    """

    given: int = 0
    left_out: int = 0
    step: int = 0
    early_ns: int = 0


def numbered(term: int, of_term: int) -> int:
    """The number of a merge; later merges have larger numbers.

    Args:
        term: how often the fragment has changed its owner.
        of_term: the total number of its merges.
    """
    return term << _ROUND_BITS | of_term


def round_of(number: int) -> int:
    """The total number of merges, from the number of a merge."""
    return number & (1 << _ROUND_BITS) - 1


def term_of(number: int) -> int:
    """How often the fragment had changed its owner, from the number of a merge."""
    return number >> _ROUND_BITS


class SharedFragments:
    """The records of all fragments, as one worker sees them.

    Attributes:
        published: for each fragment, the copies of all workers that are available here.
        merged: for each fragment, this host's last merge: first the anchors, and then the outer
            optimizer's state, part by part.
        pages: the status pages of this host's workers.
        shapes, states: the shapes of every fragment's copy, and of its merge.
        pending: merges that their owner has not published yet, because the replica is missing.
        writing: a lock that is held while this worker writes merges, or decides to.
    """

    def __init__(
        self,
        comm: Communicator,
        shapes: Sequence[Shapes],
        kept: int,
        capacity: int,
        first: int = 0,
    ) -> None:
        """Collective.

        Args:
            shapes: lengths and dtypes of every fragment's parts.
            kept: the number of arrays in the outer optimizer's state for each part.
            capacity: the maximum number of workers at a time.
            first: the number of the worker with rank 0.
        """
        self.shapes = shapes
        self.states: list[Shapes] = [
            [*shape, *((count, work_dtype(dtype)) for count, dtype in shape for _ in range(kept))]
            for shape in shapes
        ]
        self.words_of_copy, self.words_of_merge = _OF_COPY, _HEAD + _OF_ROW * capacity
        self.pending: dict[int, tuple[list[int], list[Array]]] = {}
        self.writing = threading.Lock()
        of_each = [Record.nbytes(_OF_COPY, shape) for shape in shapes]
        begins = [0, *accumulate(of_each)]
        everywhere = _allocated(comm, begins[-1])
        self.published: list[dict[int, Record]] = [
            {
                first + rank: Record(memory[begins[i] : begins[i + 1]], _OF_COPY, shape)
                for rank, memory in everywhere.items()
            }
            for i, shape in enumerate(shapes)
        ]
        words = self.words_of_merge
        here = comm.topology.neighbours(comm.rank)
        filled = dict.fromkeys(here, 0)
        lies: list[tuple[int, slice]] = []
        for index, state in enumerate(self.states):
            # In the memory of each rank in turn, whichever worker writes it.
            rank = here[index % len(here)]
            begin = filled[rank]
            filled[rank] += Twin.nbytes(words, state)
            lies.append((rank, slice(begin, filled[rank])))
        # All ranks allocate the same amount.
        most = max(comm.collect(max(filled.values())))
        room = _allocated(comm, most)
        self.merged = [
            Twin(room[rank][place], words, state)
            for (rank, place), state in zip(lies, self.states, strict=True)
        ]
        pages = _allocated(comm, 8 * (HAD + len(shapes)))
        self.pages = {first + rank: memory.view(np.int64) for rank, memory in pages.items()}

    def forget(self, index: int, workers: Set[int]) -> None:
        """Frees the copies of workers that will not publish any more."""
        if not workers.isdisjoint(self.published[index]):
            with self.writing:
                here = self.published[index]
                self.published[index] = {each: here[each] for each in here if each not in workers}

    def undone(self, stage: int) -> list[int]:
        """The fragments for which this stage of a flush is not complete here."""
        return [i for i, twin in enumerate(self.merged) if twin.word(FLUSHED) < stage]

    def marks_in(self, words: Sequence[int]) -> dict[int, Mark]:
        """The workers' marks in the counters of a merge."""
        found = dict[int, Mark]()
        for begin in range(_HEAD, len(words), _OF_ROW):
            worker, *mark = words[begin : begin + _OF_ROW]
            if not worker:
                break
            found[worker - 1] = Mark(*mark)
        return found

    def words_of(self, head: Sequence[int], marks: Mapping[int, Mark]) -> list[int]:
        """The counters of a merge. If there are too many marks, the last ones are dropped."""
        rows = [word for worker, mark in marks.items() for word in (worker + 1, *mark)]
        words = [*head, *rows, *[0] * self.words_of_merge]
        return words[: self.words_of_merge]


def _allocated(comm: Communicator, nbytes: int) -> Mapping[int, Array]:
    """Memory of every rank on this host, which the others can read."""
    return comm.neighbours(comm.allocate(nbytes, np.uint8))
