"""``Reporter``: measures a site's link, and reports it in the log.

Reports decide the period and which site merges. They are also heartbeats: a site writes them
between the pieces of a long transfer, so it is not dropped while it makes progress. A piece of a
snapshot is many times larger than one of an update, so heartbeats also continue during its upload.
"""

from __future__ import annotations

import math
import threading
import time
from collections import deque
from collections.abc import Iterator
from contextlib import closing, contextmanager, nullcontext, suppress
from copy import copy, deepcopy
from statistics import median_low

from localsgd.comm.waiting import Beside
from localsgd.sites.client import Damaged
from localsgd.sites.ledger import Ledger
from localsgd.sites.records import Link
from localsgd.sites.run import Log, Run

# A link is reported again if it has changed by this factor.
_CHANGE = 1.5
_ATTEMPTS = 3


def slowest_link(ledger: Ledger) -> Link:
    """The link of the site that needs longest for a round."""
    return max((it.link for it in ledger.active), key=lambda it: it.both_s, default=Link())


def first_merger(ledger: Ledger) -> int | None:
    """The site that should merge this round: its caller, unless another link is much faster."""
    others = len(ledger.members) - 1
    works_s = {
        it.site: it.link.up_s + others * it.link.down_s
        for it in ledger.members.values()
        if it.site == ledger.caller or (it.asked and not it.missed)
    }
    if ledger.caller is None or not works_s:
        return ledger.caller
    best = min(works_s, key=works_s.__getitem__)
    return best if 2 * works_s[best] + 1 < works_s.get(ledger.caller, math.inf) else ledger.caller


class Reporter:
    """The reports of one job.

    Attributes:
        site: its number; None while it has none.
        least_s: smaller changes of the link are not reported.
        heartbeat_at: when the next heartbeat is due.
        keeps_up: if not, downloads are no reason for a heartbeat, since they would never end.
    """

    site: int | None = None
    least_s, heartbeat_at, keeps_up = 1.0, 0.0, True

    def __init__(self, run: Run, lost_after_s: float) -> None:
        self._run, self._interval_s = run, lost_after_s / 3
        sizes = [run.pieces.size(piece) for piece in run.pieces]
        self._update_bytes, self._least_bytes = sum(sizes), max(sizes) // 2
        # Medians, so that an outage does not count as a slow link.
        self._ups_s, self._downs_s = deque[float](maxlen=5), deque[float](maxlen=5)
        self._reported, self._reporting = Link(), threading.Lock()
        self._ahead: Log | None = None
        self._first_merges: int | None = None

    @property
    def link(self) -> Link | None:
        """The link as measured so far; None in a run whose format has no reports."""
        if self._run.settings.format < 2:
            return None
        down_s = median_low(self._downs_s or [0.0])
        return Link(round(median_low(self._ups_s or [down_s]), 3), round(down_s, 3))

    def has_joined(self, site: int, link: Link | None) -> None:
        """Records the entry with which the job has joined."""
        self.site, self._reported = site, link or Link()

    def has_waited_for(self, merge: int) -> bool:
        """Whether the round of this merge began after the first report, if there was one."""
        return self._first_merges is not None and merge > self._first_merges + 1

    def postpone(self) -> None:
        """Starts the time until the next heartbeat again."""
        self.heartbeat_at = self._run.client.now() + self._interval_s

    def on_transfer(self, seconds: float, sent: int, received: int) -> None:
        """Measures a transfer, and reports if that is due."""
        if (size := max(sent, received)) >= self._least_bytes:
            times_s = self._ups_s if sent >= received else self._downs_s
            times_s.append(seconds * self._update_bytes / max(1, size))
        if (link := self.link) is None or (log := self._run.log) is None:
            return
        if self.site is None:
            # A job that is loading the model only matters if rounds must get longer for it.
            needed_s = _CHANGE * slowest_link(log.ledger).both_s + self.least_s
            if self._run.settings.period or link.both_s < needed_s:
                return
        less_s, more_s = sorted([link.both_s, self._reported.both_s])
        is_long = self._run.client.now() > self.heartbeat_at and (sent or self.keeps_up)
        if is_long or more_s > _CHANGE * less_s + self.least_s:
            self._report(link, log)

    @contextmanager
    def heartbeats(self) -> Iterator[None]:
        """A block during which another thread writes heartbeats; it must not change the ledger."""
        # A simulated clock has no room for another thread.
        is_simulated = self._run.client.now is not time.monotonic
        with nullcontext() if is_simulated else closing(Beside(self._beat, "localsgd-heartbeat")):
            yield

    def _beat(self, _: float) -> float | None:
        link, log = self.link, self._run.log
        if link is None or log is None or self.site is None:
            return None
        if self._run.client.now() > self.heartbeat_at:
            # The site gets the same error when it uses the log again.
            with suppress(OSError, RuntimeError, Damaged):
                self._report(link, log)
        return self._interval_s / 4

    def _report(self, link: Link, log: Log) -> None:
        with self._reporting:
            self._append_report(link, log)

    def _append_report(self, link: Link, log: Log) -> None:
        """A report needs no model, so a copy of the ledger reads ahead to the end of the log."""
        if self._ahead is None or self._ahead.ledger.next < log.ledger.next:
            self._ahead = copy(log)
            self._ahead.ledger = deepcopy(log.ledger)
        ledger = self._ahead.ledger
        for _ in range(_ATTEMPTS):
            for _ in self._ahead:
                pass
            is_gone = self.site is not None and ledger.member(self.site) is None
            if ledger.finished or is_gone or self._ahead.propose(self.site or 0, link=link):
                self._reported = link
                self._first_merges = self._first_merges or ledger.merges
                self.postpone()
                return
