"""``Stragglers``: finds a site whose last samples another one should train instead.

A site that has run out of data compares two times: how long it would need for another site's lot,
and how long that site will still need. A site that is overdue is expected to be late by as much
again, and for ever if it has also missed a round. So a slow, stalled or dead site delays the end by
at most about what its lot is worth.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass

from localsgd.sites.ledger import Ledger, Member, Ranges, length
from localsgd.sites.records import Entry, key_of
from localsgd.sites.run import Run

# Smaller differences are noise: of threads, and of two polls, which are a part of a round apart.
_NOISE_S, _NOISE_IN_ROUNDS = 0.05, 1 / 6


@dataclass
class _Pace:
    """What this job has seen of a site.

    Attributes:
        began_s, changed_s: when it began to train its lot, and the last entry by it or about that.
        samples, seconds: of its merged updates.
    """

    began_s: float
    changed_s: float
    samples: int = 0
    seconds: float = 0.0


class Stragglers:
    """The speeds of all sites, by the times at which one job has read their entries."""

    def __init__(self, run: Run) -> None:
        self._run, self._called_s = run, 0.0
        self._paces: dict[int, _Pace] = {}

    def follow(self, ledger: Ledger, entry: Entry, dealt: Mapping[int, Ranges]) -> None:
        """Notes an entry that the ledger has applied."""
        now_s = self._run.client.now()
        self._called_s = now_s if entry.is_call else self._called_s
        if entry.join or entry.merge:
            sites = (it.site for it in ledger.members.values())
            self._paces = {it: self._paces.get(it) or _Pace(now_s, now_s) for it in sites}
        if pace := self._paces.get(entry.by):
            pace.changed_s = now_s
        for site, samples, _ in entry.merge.took if entry.merge else ():
            if samples and (pace := self._paces.get(site)) and self._called_s > pace.began_s:
                pace.samples += samples
                pace.seconds += self._called_s - pace.began_s
                pace.began_s, pace.changed_s = self._called_s, now_s
        for site, ranges in dealt.items():
            if ranges and (member := ledger.member(site)) and (pace := self._paces.get(site)):
                was_idle = length(ranges) == length(member.lot)
                pace.began_s, pace.changed_s = now_s if was_idle else pace.began_s, now_s

    def find(self, ledger: Ledger, own: Member, step_s: float) -> Member | None:
        """A site whose lot ``own`` would finish sooner, with steps of ``step_s``."""
        if ledger.free or self._run.settings.format < 3:
            return None
        for other in ledger.members.values():
            if other is not own and other.lot and self._is_behind(ledger, other, own, step_s):
                # A merge that has its update may be on its way.
                posted = key_of("updates", other.site, other.updates, 0)
                if ledger.caller is None or self._run.client.get(posted, len) is None:
                    return other
        return None

    def _is_behind(self, ledger: Ledger, other: Member, own: Member, step_s: float) -> bool:
        pace, samples = self._paces[other.site], length(other.lot)
        instead_s = -(-samples // own.job.unit) * step_s
        # A site of unknown speed is taken to be as fast as this one.
        needed_s = samples * pace.seconds / pace.samples if pace.samples else instead_s
        ready_s = max(pace.began_s + needed_s, pace.changed_s + other.link.down_s)
        left_s = ready_s - self._run.client.now()
        noise_s = _NOISE_S + _NOISE_IN_ROUNDS * ledger.round_s
        if pace.samples and left_s - own.link.up_s > instead_s + noise_s:
            return True
        return -left_s - other.link.up_s > instead_s * (not other.missed) + noise_s
