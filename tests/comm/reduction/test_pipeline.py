"""How many chunks a rank has in transit, on links that a stand-in for the transport describes."""

import time
from types import SimpleNamespace

import numpy as np
import pytest

from localsgd.comm.reduction import pipeline
from localsgd.comm.reduction.pipeline import Pipeline, Steps
from localsgd.comm.waiting import MEAN
from support.watchdog import WAIT_S

pytestmark = pytest.mark.main

CHUNKS = 100
MOST = 32
POSTS = [(np.zeros(1, np.uint8), 1)]


class Link:
    """Two functions say when each chunk is sent and received; time passes while a rank waits."""

    sends_on_request = False

    def __init__(self, sent_at, received_at):
        self._ends = received_at, sent_at
        self._started = [0, 0]
        self.now = 0

    def start(self, receives, sends, tag):
        kind = bool(sends)
        end = self._ends[kind](self._started[kind])
        self._started[kind] += 1
        return SimpleNamespace(done=lambda: self.now >= end)

    def is_done_soon(self, done):
        return done()

    def until(self, done, missing):
        while not done():
            self.now += 1


def most_in_transit(link):
    """With chunks of 1 MiB."""
    flow = Pipeline(link, encodes=False, chunk_bytes=1 << 20)
    in_transit = set()
    counts = []

    def offer(index):
        flow.start(MEAN, index, POSTS, ())
        flow.start(MEAN, index, (), POSTS)
        in_transit.add(index)
        counts.append(len(in_transit))

    flow.run(Steps(offer, lambda index: None, in_transit.remove), range(CHUNKS), 1, MOST)
    assert len(counts) == CHUNKS and not in_transit
    return max(counts)


@pytest.fixture
def without_stalls(monkeypatch):
    monkeypatch.setattr(pipeline, "_STALLED_S", WAIT_S)


@pytest.mark.usefixtures("without_stalls")
@pytest.mark.parametrize(("latency", "expected"), [(1, 4), (10, 10), (50, MOST)])
def test_a_rank_has_as_much_in_transit_as_the_link_holds_but_at_least_4_mib(latency, expected):
    link = Link(sent_at=lambda index: index + 1, received_at=lambda index: index + latency)
    assert most_in_transit(link) == expected


def test_a_rank_offers_more_if_its_sends_wait_for_the_receiver():
    link = Link(sent_at=lambda index: 1, received_at=lambda index: 1)

    def until(done, missing):
        """The receiver answers only when the link is full."""
        link.now = int(link._started[1] >= MOST)
        deadline = time.monotonic() + WAIT_S
        while not done():
            assert time.monotonic() < deadline

    link.until = until
    assert most_in_transit(link) == MOST
