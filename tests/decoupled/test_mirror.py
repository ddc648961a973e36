"""What a worker sends to those of other hosts while its merges go on beside it."""

from __future__ import annotations

from typing import Any

import numpy as np

from localsgd.averagers.decoupled.frames import decode
from localsgd.averagers.decoupled.invitation import Endpoint
from localsgd.averagers.decoupled.mirror import Mirror
from localsgd.averagers.decoupled.roster import Roster
from localsgd.averagers.decoupled.shared_fragments import SharedFragments
from localsgd.comm import solo


def shared_of(first: int = 0) -> SharedFragments:
    """Those of one worker, for a fragment of three numbers."""
    return SharedFragments(solo(), [[(3, np.dtype(np.float32))]], 0, 2, first)


def merge(shared: SharedFragments, number: int) -> Any:
    """As its owner has it until its replica does."""
    words = shared.words_of([number, number, 0, number, 0], {})
    return words, [np.full(3, number, np.float32)]


class Merging(dict[int, Any]):
    """What waits for its replica: whenever somebody looks, the next merge has taken its place."""

    def __init__(self, shared: SharedFragments) -> None:
        self.shared, self.number = shared, 0

    def get(self, index: int, default: Any = None) -> Any:
        self.number += 1
        return merge(self.shared, self.number)


def test_the_merge_that_is_noted_as_sent_is_the_one_that_was() -> None:
    """It would never be sent otherwise, and its owner waits until the other host has it."""
    shared = shared_of()
    shared.pending = Merging(shared)
    mirror = Mirror(shared, Roster(0, [[0], [1]], shared.pages, 60.0), [1])
    peer = mirror.peers[1]
    peer.has = {0: (0, 0, 0)}
    head, body = decode(next(mirror.messages_for(1)))
    assert head["kind"] == "merge"
    number = int(np.frombuffer(body, np.int64, 1)[0])
    assert peer.sent["merge", 0] == (number, 0, number)


def test_an_owner_gives_its_last_merge_to_who_comes_and_owns_the_fragment_from_then_on() -> None:
    """That one has been told of it, and waits until it has it."""
    # Of these two replacements the second owns fragment 0; those who began are lost.
    before, after = 4, 5
    endpoint = Endpoint(("127.0.0.1",), 1)
    shared = shared_of(before)
    roster = Roster(before, [[0], [1]], shared.pages, 60.0)
    mirror = Mirror(shared, roster, [0, 1])
    mirror.endpoints = {before: endpoint}
    roster.admit(before, shared.pages[before], is_replacement=True)
    roster.lost = {0, 1}
    assert roster.owner(0) == before
    shared.pending[0] = merge(shared, 7)
    mirror.add(after, endpoint)
    assert roster.owner(0) == after
    mirror.peers[after].has = {0: (6, 0, 6)}
    head, body = decode(next(mirror.messages_for(after)))
    assert head["kind"] == "merge"
    assert np.frombuffer(body, np.int64, 1) == 7 and body[-12:] == np.full(3, 7, "f4").tobytes()
