"""Keeps copies, merges and pages in sync between workers on different hosts.

There is no queue of messages. A worker compares what it has with what the other one has, and sends
what is newer. So a connection that was slow or interrupted continues with the current data, and
memory use is bounded.

Every page contains the workers that its sender considers lost, their replacements, and the last
page that it has received. A new owner continues with a fragment only once all others have seen that
it is the owner: from then on they accept nothing from the lost owner, do not merge the fragment
themselves, and have sent what they have of it. A merge is published only when another host has a
replica, so the loss of one host loses no merge that a worker has applied.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any
from weakref import ref

import numpy as np

from localsgd.averagers.decoupled.frames import arrays_in, encode
from localsgd.averagers.decoupled.invitation import Endpoint
from localsgd.averagers.decoupled.records import Record, Shapes
from localsgd.averagers.decoupled.roster import Roster
from localsgd.averagers.decoupled.shared_fragments import FLUSHED, NUMBER, WHOLE, SharedFragments
from localsgd.comm.communicator import Array

# The state of a fragment on a host: the number of its merge, the last complete stage of a flush,
# and the number of the merge to which its outer optimizer's state belongs.
Has = tuple[int, int, int]
_NOTHING: Has = (0, -1, -1)


@dataclass
class Peer:
    """What a worker knows of another one on a different host.

    Attributes:
        has: the state of every fragment that the other one stores for its host.
        seen: the last page of this worker that the other one has received.
        said: the number of the last page from the other one.
        sent: what was sent on the current connection.
    """

    has: dict[int, Has] = field(default_factory=dict)
    seen: int = 0
    said: int = 0
    sent: dict[tuple[str, int], tuple[int, ...]] = field(default_factory=dict)


class Mirror:
    """One worker's exchange with all workers on other hosts.

    Attributes:
        shared, roster: the copies and merges, and the workers.
        peers: the workers on other hosts, by number.
        wake: called when there may be something to send; from any thread.
        endpoints: where the workers listen, as far as that is known.
        heard_of: called when another worker has reported a new one.
    """

    def __init__(self, shared: SharedFragments, roster: Roster, others: Iterable[int]) -> None:
        self.shared, self.roster, self.endpoints = shared, roster, dict[int, Endpoint]()
        self.wake: Callable[[], object] = lambda: None
        self.heard_of: Callable[[int], object] = lambda worker: None
        # Without a cycle of references, which would keep the fragments until Python collects it.
        mirror = ref(self)
        roster.tell = lambda: (own := mirror()) and own.wake()
        self.peers: dict[int, Peer] = {}
        # The number of this worker's last page; and the first page with the current lost workers
        # and replacements.
        self._said, self._told = 0, dict[tuple[frozenset[int], frozenset[int]], int]()
        for worker in others:
            roster.pages[worker], self.peers[worker] = self._new_page(), Peer()

    def add(self, worker: int, endpoint: Endpoint | None) -> None:
        """Adds a worker that has joined. Only a replacement has an endpoint."""
        if endpoint is not None:
            self.endpoints = {**self.endpoints, worker: endpoint}
        self.roster.admit(worker, self._new_page(), is_replacement=endpoint is not None)
        # A new dictionary, since other threads may be iterating over the old one.
        self.peers = {**self.peers, worker: Peer()}

    def _new_page(self) -> Array:
        return np.zeros_like(self.roster.page)

    def may_take_over(self, fragment: int) -> bool:
        """Whether all others agree that this worker is the owner, and have sent what is newer."""
        roster, own = self.roster, self._own(fragment)
        if own[1] < 0:
            # It has just joined, and has no data yet.
            return False
        left = [self.peers[worker] for worker in roster.crew if worker in self.peers]
        since = self._told.get(self._view)
        if left and since is None:
            self.wake()
            return False
        agreed = all(peer.seen >= (since or 0) for peer in left)
        theirs = [peer.has.get(fragment, _NOTHING) for peer in left]
        # Read after the others' pages, which may say that this worker is lost.
        return (
            agreed
            and all(has[0] <= own[0] and has[2] <= own[2] for has in theirs)
            and not roster.cut_off
        )

    @property
    def _view(self) -> tuple[frozenset[int], frozenset[int]]:
        """The lost workers and the replacements, which determine the owners."""
        return frozenset(self.roster.lost), frozenset(self.roster.replacements)

    def has_replica(self, fragment: int, number: int) -> bool:
        """Whether another host has a merge with the outer optimizer's state, or there is none."""
        replica = self.roster.replica(fragment)
        if replica not in self.peers:
            return True
        return self.peers[replica].has.get(fragment, _NOTHING)[2] >= number

    def catching_up(self) -> Callable[[], bool]:
        """Returns a function that tells whether everything has arrived that the others have now."""
        # A page that was already under way may be older than some data, so two more are requested.
        asked = [self._said + 1]

        def has_come() -> bool:
            roster = self.roster
            left = [self.peers[worker] for worker in roster.crew if worker in self.peers]
            if any(peer.seen < asked[-1] for peer in left):
                return False
            asked.append(self._said + 1)
            self.wake()
            return len(asked) > 2

        self.wake()
        return has_come

    # Sending.

    def messages_for(self, worker: int) -> Iterator[bytes]:
        """All data that another worker lacks, and then a page."""
        # The data to which the page refers must be sent before it.
        words = self.roster.page.copy()
        for index in range(len(self.shared.merged)) if worker not in self.roster.lost else ():
            for message in (self._copy_for(worker, index), self._merge_for(worker, index)):
                if message is not None:
                    yield message
        yield self._page_for(self.peers[worker], words)

    def _page_for(self, peer: Peer, words: Array) -> bytes:
        roster, view, seen = self.roster, self._view, peer.said
        self._said += 1
        if view not in self._told:
            self._told = {view: self._said}
        # While it holds this lock, an owner checks whether it may still merge.
        with self.shared.writing:
            keeps = [
                [index, *self._own(index, self.shared.pending.get(index))]
                for index in range(len(self.shared.merged))
                if roster.keeper(index, roster.home) == roster.me
            ]
        head = {"said": self._said, "seen": seen, "lost": sorted(view[0]), "has": keeps}
        joined = tuple(sorted(view[1] - view[0]))
        if joined != peer.sent.get(("crew", 0), ()):
            peer.sent["crew", 0] = joined
            head["crew"] = [[worker, *self.endpoints[worker]] for worker in joined]
        return encode({"kind": "page", **head}, [words])

    def _copy_for(self, worker: int, index: int) -> bytes | None:
        """This worker's copy of a fragment, if the other one is its owner."""
        sent, record = self.peers[worker].sent, self.shared.published[index][self.roster.me]
        before = record.sequence
        if self.roster.owner(index) != worker or sent.get(("copy", index), (0,)) == (before,):
            return None
        arrays = [np.empty_like(array) for array in record.arrays]
        words = record.read(arrays)
        if words is None:
            return None
        sent["copy", index] = (before,)
        return encode({"kind": "copy", "fragment": index, "words": words}, arrays)

    def _merge_for(self, worker: int, index: int) -> bytes | None:
        """A merge, from the owner to other hosts, or from these to a new owner."""
        roster, peer = self.roster, self.peers[worker]
        theirs, owner = peer.has.get(index), roster.owner(index)
        is_keeper = roster.keeper(index, roster.home) == roster.me
        if theirs is None or not is_keeper or roster.me != owner != worker:
            return None
        keeps = worker in (owner, roster.replica(index))
        # The last merge of a former owner goes to the new one, which waits for it. It is read only
        # once, since another one may replace it at any time.
        pending = self.shared.pending.get(index) if keeps else None
        own = self._own(index, pending)
        wanted = own if keeps else (*own[:2], theirs[2])
        newer = wanted[:2] > theirs[:2] or wanted[2] > theirs[2]
        if not newer or peer.sent.get(("merge", index)) == wanted:
            return None
        is_whole = wanted[2] > theirs[2]
        count = len((self.shared.states if is_whole else self.shared.shapes)[index])
        record = self.shared.merged[index].newest
        words, arrays = pending or (None, [np.empty_like(array) for array in record.arrays[:count]])
        words = words or record.read(arrays)
        if words is None:
            return None
        # The counters of what was read, which may be newer than before.
        whole = words[WHOLE] if keeps else theirs[2]
        peer.sent["merge", index] = words[NUMBER], words[FLUSHED], whole
        body = [np.array(words, np.int64), *arrays]
        return encode({"kind": "merge", "fragment": index, "whole": is_whole}, body)

    def _own(self, index: int, pending: tuple[list[int], list[Array]] | None = None) -> Has:
        """The state of a fragment here, or of ``pending``."""
        if pending is not None:
            words, _ = pending
            return words[NUMBER], words[FLUSHED], words[WHOLE]
        record = self.shared.merged[index].newest
        return record.word(NUMBER), record.word(FLUSHED), record.word(WHOLE)

    # Receiving.

    def nbytes_of(self, head: Mapping[str, Any]) -> int:
        """The length of the body that a message must have, given its header.

        Raises:
            KeyError, IndexError, OverflowError, TypeError, ValueError: for an invalid header.
        """
        shared, kind = self.shared, head["kind"]
        if kind == "page":
            _numbers([head["said"], head["seen"], *head["lost"]], None)
            for entry in head["has"]:
                index, *_ = _numbers(entry, 4)
                shared.merged[index]
            for worker, *endpoint in head.get("crew", ()):
                _numbers([worker], 1)
                Endpoint.of(endpoint)
            return self.roster.page.nbytes
        (index,) = _numbers([head["fragment"]], 1)
        if kind == "copy":
            _numbers(head["words"], shared.words_of_copy)
            return _nbytes(shared.shapes[index])
        if kind == "merge":
            shapes = (shared.states if head["whole"] else shared.shapes)[index]
            return 8 * shared.words_of_merge + _nbytes(shapes)
        raise ValueError(f"kind must be page, copy or merge, got {kind!r}")

    def take(self, worker: int, head: Mapping[str, Any], body: bytearray) -> None:
        """Handles a message of a worker; ignores it if the worker is lost."""
        if worker in self.roster.lost:
            return
        kind = head["kind"]
        if kind == "page":
            self._take_page(worker, head, body)
        elif kind == "copy":
            self._take_copy(worker, head, body)
        else:
            self._take_merge(worker, head, body)

    def _take_page(self, worker: int, head: Mapping[str, Any], body: bytearray) -> None:
        peer, roster = self.peers[worker], self.roster
        roster.pages[worker][:] = np.frombuffer(body, np.int64)
        for other in head["lost"] if worker in roster.crew else ():
            # The other worker continues without it.
            roster.cut_off |= other == roster.me
            roster.lose(other, f"{roster.kind} {worker} continues without it")
        for other, *endpoint in head.get("crew", ()):
            if other not in {*self.peers, *roster.lost, roster.me}:
                self.add(other, Endpoint.of(endpoint))
                self.heard_of(other)
        before, peer.said, peer.seen = peer.has, head["said"], head["seen"]
        peer.has = {index: (number, stage, whole) for index, number, stage, whole in head["has"]}
        if peer.has != before:
            self.wake()

    def _take_copy(self, worker: int, head: Mapping[str, Any], body: bytearray) -> None:
        shared, index = self.shared, head["fragment"]
        shape = shared.shapes[index]
        if worker not in shared.published[index]:
            memory = np.zeros(Record.nbytes(shared.words_of_copy, shape), np.uint8)
            with shared.writing:
                # A new dictionary, since other threads may be iterating over the old one.
                record = Record(memory, shared.words_of_copy, shape)
                shared.published[index] = {**shared.published[index], worker: record}
        shared.published[index][worker].write(head["words"], arrays_in(body, shape))

    def _take_merge(self, worker: int, head: Mapping[str, Any], body: bytearray) -> None:
        """Stores a merge for this host, if it is newer."""
        index, roster, shared = head["fragment"], self.roster, self.shared
        head_bytes = 8 * shared.words_of_merge
        words = np.frombuffer(body, np.int64, shared.words_of_merge).tolist()
        # An owner that is merging this fragment writes it, until it knows that there is a new one.
        with shared.merged[index].lock, shared.writing:
            is_keeper = roster.keeper(index, roster.home) == roster.me
            if not is_keeper or worker in roster.lost:
                return
            waiting = shared.pending.get(index)
            if waiting is not None:
                # An owner that waits for a replica has the newest merge, unless there is a new
                # owner.
                if words[NUMBER] <= waiting[0][NUMBER]:
                    return
                del shared.pending[index]
            own, newest = self._own(index), shared.merged[index].newest
            newer = (words[NUMBER], words[FLUSHED]) > own[:2]
            whole = bool(head["whole"]) and words[WHOLE] > own[2]
            if words[NUMBER] < own[0] or not (newer or whole):
                return
            arrays = arrays_in(
                memoryview(body)[head_bytes:], (shared.states if whole else shared.shapes)[index]
            )
            if not whole:
                # The outer optimizer's state was not sent, so the last one on this host stays.
                words[WHOLE] = own[2]
                arrays = [*arrays, *newest.arrays[len(arrays) :]]
            shared.merged[index].write(words, arrays)
        self.wake()


def _numbers(values: Sequence[Any], count: int | None) -> list[int]:
    found: list[int] = np.array(values, np.int64).tolist()
    if (
        [*values] != found
        or (count is not None and len(found) != count)
        or min(found, default=0) < -1
    ):
        raise ValueError(f"a header must have {count} numbers, got {values}")
    return found


def _nbytes(shapes: Shapes) -> int:
    return sum(count * dtype.itemsize for count, dtype in shapes)
