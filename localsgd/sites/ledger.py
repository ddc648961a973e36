"""``Ledger``: who takes part in a run, and who has which data. It is a pure function of the log.

The samples of all epochs form one line of positions. Each position is in exactly one place: free,
in the lot of one site, or merged. The entry that changes the model also marks its samples as
merged, so none can be lost or used twice.
"""

from __future__ import annotations

from dataclasses import dataclass, field

from localsgd.sites.records import OPTIONAL, Entry, Job, Link, Merge

# Pairs of a first position and the position after the last.
type Ranges = list[list[int]]
# A site is lost after it has missed this many rounds in a row, and its ``lost_after_s``.
MISSES = 3
# How long the report of a job that has not joined yet counts.
_JOINING_S = 120.0


def length(ranges: Ranges) -> int:
    """The number of positions."""
    return sum(stop - start for start, stop in ranges)


def take(ranges: Ranges, count: int) -> Ranges:
    """Removes the first ``count`` positions, and returns them."""
    found = []
    while count > 0 and ranges:
        start, stop = ranges.pop(0)
        end = min(stop, start + count)
        found.append([start, end])
        count -= end - start
        if end < stop:
            ranges.insert(0, [end, stop])
    return found


@dataclass
class Member:
    """A site that takes part.

    Attributes:
        lot: its positions that are not merged yet, in the order in which it trains them.
        updates, samples: how many of its own were merged.
        asked: whether a round was called since it joined, and since the last merge.
        missed, silent_s: the rounds and seconds since its last update.
        link, has_reported: its last report, and whether that came after the last merge.
        share: the samples in its last update; None before the first.
    """

    site: int
    job: Job
    lot: Ranges = field(default_factory=list)
    updates: int = 0
    samples: int = 0
    asked: bool = False
    missed: int = 0
    silent_s: float = 0.0
    link: Link = field(default=Link(), metadata=OPTIONAL)
    has_reported: bool = field(default=False, metadata=OPTIONAL)
    share: int | None = field(default=None, metadata=OPTIONAL)


@dataclass
class Ledger:
    """The state of a run after some entries, without the model.

    Attributes:
        next, previous: the number of the next entry, and the checksum of the last one.
        caller: the site that has called the current round; None between rounds.
        merger: the site that made the last merge.
        norm: the largest of all merges, against which outliers are judged.
        round_s, work_s: those of the last merge with an outer step.
        joining, joining_s: the link of a job that is loading the model, and how long it counts.
        peaks: as in ``Update``, for jobs that join after the rate has begun to fall.
    """

    total: int
    free: Ranges
    previous: int
    next: int = 1
    members: dict[str, Member] = field(default_factory=dict)
    merged: int = 0
    merges: int = 0
    outer_steps: int = 0
    caller: int | None = None
    merger: int | None = None
    loss: float | None = None
    norm: float = 0.0
    round_s: float = 0.0
    work_s: float = 0.0
    joining: Link | None = field(default=None, metadata=OPTIONAL)
    joining_s: float = field(default=0.0, metadata=OPTIONAL)
    peaks: list[float] | None = field(default=None, metadata=OPTIONAL)

    @property
    def finished(self) -> bool:
        """Whether all samples are merged."""
        return self.merged == self.total

    @property
    def active(self) -> list[Member]:
        """The sites that take part, without those that are probably gone."""
        return [it for it in self.members.values() if it.missed < MISSES or not it.silent_s]

    @property
    def workers(self) -> int:
        """The number of equal workers whose mean would have as little noise as a merge."""
        usual = max((it.share or 0 for it in self.active), default=0) or 1
        shares = [(usual if it.share is None else it.share, it.job.ranks) for it in self.active]
        squares = sum(share**2 / max(1, ranks) for share, ranks in shares)
        return round(sum(share for share, _ in shares) ** 2 / squares) if squares else 1

    def member(self, site: int | None) -> Member | None:
        """The site with this number, if it takes part."""
        return self.members.get(str(site))

    def allows(self, entry: Entry) -> bool:
        """Whether an entry can be the next one."""
        if entry.previous != self.previous:
            return False
        if entry.takeover is not None:
            is_plain = not (entry.claim or entry.join or entry.merge or entry.link or entry.total)
            sites = {entry.by, entry.takeover}
            return is_plain and len(sites) == 2 and all(map(self.member, sites))
        if entry.total is not None:
            return self.finished and entry.total > self.total
        if entry.link is not None and not entry.by:
            return not (entry.claim or entry.join or entry.merge)
        if entry.join is not None:
            return entry.by == self.next and entry.join.unit > 0 and entry.merge is None
        took = [] if entry.merge is None else entry.merge.took
        lots = {member.site: length(member.lot) for member in self.members.values()}
        return entry.by in lots and all(len(t) == 3 and t[1] <= lots.pop(t[0], -1) for t in took)

    def apply(self, entry: Entry, checksum: int) -> dict[int, Ranges]:
        """Applies an entry that it allows; returns the positions that this deals to each site."""
        self.next, self.previous = self.next + 1, checksum
        if entry.merge is not None:
            self.caller, self.merger = None, entry.by
            return self._merge(entry.merge)
        if entry.takeover is not None:
            lot = self.members.pop(str(entry.takeover)).lot
            self.members[str(entry.by)].lot += [list(part) for part in lot]
            return {entry.by: lot}
        if entry.join is not None:
            self.members[str(entry.by)] = Member(entry.by, entry.join)
        if entry.total is not None:
            self.free, self.total, self.members = [[self.total, entry.total]], entry.total, {}
        elif entry.link is not None and (member := self.member(entry.by)):
            member.link, member.has_reported, member.silent_s = entry.link, not entry.join, 0.0
        elif entry.link is not None:
            self.joining, self.joining_s = entry.link, _JOINING_S
        if entry.claim:
            return self._deal({entry.by: entry.claim})
        if not entry.is_call:
            return {}
        self.caller = entry.by
        for member in self.members.values():
            member.asked = True
        return {}

    def _merge(self, merge: Merge) -> dict[int, Ranges]:
        for member in self.members.values():
            if member.asked:
                member.missed += 1
                member.silent_s += 0.0 if member.has_reported else merge.round_s
            member.asked = member.has_reported = False
        self.joining = self.joining if self.joining_s > 0 else None
        self.joining_s = max(0.0, self.joining_s - merge.round_s)
        wanted = {}
        for site, samples, wants in merge.took:
            member = self.members[str(site)]
            take(member.lot, samples)
            member.updates, member.samples = member.updates + 1, member.samples + samples
            member.missed, member.silent_s, self.merged = 0, 0.0, self.merged + samples
            member.share = samples
            if site not in merge.left and wants > length(member.lot):
                wanted[site] = wants - length(member.lot)
        # Before lots become free: samples that cause NaN should return to the same job, which ends
        # after a few attempts, instead of spoiling an update of every other one.
        dealt = self._deal(wanted)
        for name, member in list(self.members.items()):
            is_lost = member.missed >= MISSES and member.silent_s >= member.job.lost_after_s
            if is_lost or name in merge.refused or member.site in merge.left:
                self.free = sorted(self.free + self.members.pop(name).lot)
        self.merges, self.peaks = self.merges + 1, merge.peaks or self.peaks
        self.loss = self.loss if merge.loss is None else merge.loss
        if merge.outer or merge.refused:
            self.norm = max(self.norm, merge.norm)
        if merge.outer:
            self.outer_steps += 1
            self.round_s, self.work_s = merge.round_s, merge.work_s
        return dealt

    def _deal(self, wanted: dict[int, int]) -> dict[int, Ranges]:
        """Deals whole steps; the last samples in proportion, so that sites finish together."""
        dealt, total = {}, sum(wanted.values())
        available = min(total, length(self.free))
        for site, count in wanted.items():
            member = self.members[str(site)]
            unit = member.job.unit
            count = -(-count * available // (total * unit)) * unit
            # A remainder goes with them, so that no site gets a tiny batch.
            dealt[site] = take(self.free, count + unit * (length(self.free) < count + unit))
            member.lot += [list(part) for part in dealt[site]]
        return dealt
