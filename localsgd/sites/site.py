"""``Site``: follows the log in the background, posts updates, calls rounds, and merges them.

One rule makes it safe: a site may create an entry only after it has applied all earlier ones, and
the store lets only one site create it. Times only decide who tries, and so affect only speed.
"""

from __future__ import annotations

import math
import secrets
import threading
from collections.abc import Mapping
from dataclasses import replace
from typing import Any

from localsgd.arrays import Rule
from localsgd.comm.support.log import log
from localsgd.comm.support.units import seconds_in_words
from localsgd.comm.waiting.waiter import AWAITED
from localsgd.sites.automatic import Period
from localsgd.sites.client import Damaged
from localsgd.sites.handover import Handover
from localsgd.sites.joining import check_length, create_or_check
from localsgd.sites.ledger import Ledger, Member, length
from localsgd.sites.links import Reporter, first_merger, slowest_link
from localsgd.sites.merging import Merger
from localsgd.sites.moments import Moments
from localsgd.sites.pieces import Payload
from localsgd.sites.records import Entry, Job, Merge, dumped, key_of
from localsgd.sites.run import Run
from localsgd.sites.snapshots import Snapshots
from localsgd.sites.stragglers import Stragglers

SNAPSHOT_EVERY = 32
OUTAGE_S = 3600.0
_MOST_DROPS = 3
# A site that is this many periods ahead of its merged updates waits.
_MOST_PERIODS = 4
# How long a site that leaves waits for the updates of others.
_LEAVING_S = 3.0
# A site does not know its speed yet, so it takes data for this many steps, and then for more.
_FIRST_PACE = 2
_LONGEST_POLL_S, _POLLS = 5.0, 12
# After this many transfers in a row that take longer than a round, a site says so.
_SLOW_TRANSFERS = 3


def _longest_poll_s(job: Job) -> float:
    return min(_LONGEST_POLL_S, job.lost_after_s / _POLLS)


class Site:
    """The part of a job that uses the store.

    The training thread sets ``steps``, ``step_s``, ``pace`` (its steps in a round), ``queued`` (the
    steps for which it has data), ``ahead`` (those that a loader reads ahead), ``has_news`` (whether
    it has steps that are in no update), ``is_idle`` and ``is_leaving``.
    """

    steps = queued = ahead = _due_step = 0
    step_s = 0.0
    has_news = is_idle = is_leaving = is_joining = False
    _is_standby = _was_taken_over = False
    error: BaseException | None = None

    def __init__(
        self,
        run: Run,
        handover: Handover,
        job: Job,
        rules: Mapping[str, Rule],
        *,
        extend: bool,
        moments: Moments | None = None,
    ) -> None:
        """``extend`` allows it to lengthen a finished run to the ``total`` of its settings."""
        self.run, self.client, self.handover, self.job = run, run.client, handover, job
        self.wake, self._merger = threading.Event(), Merger(run, rules)
        self._total, self._extend, self._automatic = run.settings.total or 0, extend, Period()
        self._reporter = Reporter(run, job.lost_after_s)
        self._snapshots = Snapshots(run, job.lost_after_s / 6)
        self._moments, self._stragglers = moments, Stragglers(run)
        self.pace, self._slow_downloads, self._slow_uploads = min(self.period, _FIRST_PACE), 0, 0
        self._awaited: set[int] = set()
        self._drops, self._upload_s, self._is_checked = 0, 0.0, False

    def now(self) -> float:
        return self.client.now()

    @property
    def number(self) -> int | None:
        """That of this site; None while it has none."""
        return self._reporter.site

    @property
    def period(self) -> int:
        """This site's steps in a round."""
        return self.run.settings.period or self._automatic.steps

    @property
    def ledger(self) -> Ledger:
        """The state of the run as far as this site has read."""
        return self._log.ledger

    @property
    def is_urgent(self) -> bool:
        """Whether the last step has made a round due, or the data run low."""
        return self.steps == self._due_step or self.queued == self._low - 1

    @property
    def is_falling_behind(self) -> bool:
        """Whether others make merges faster than this site downloads them."""
        return not self._reporter.keeps_up

    @property
    def _low(self) -> int:
        return self.ahead + self.pace // 2 + 1

    def serve(self) -> None:
        """Takes turns until the site has ended, and passes an error to the training thread."""
        # Passes over the model then leave the training its cores.
        AWAITED.set(threading.Event())
        try:
            while not self.client.stopped.is_set() and (pause_s := self.turn()) is not None:
                self.wake.wait(pause_s)
                self.wake.clear()
        except BaseException as error:
            if self.client.stopped.is_set():
                # The training thread has ended this one, and waits for it with the lock.
                return
            self.error = error
            self.handover.clear()
            self.handover.tell(end=f"{type(error).__name__}: {error}")

    def turn(self) -> float | None:
        """Does what is due; returns the seconds until the next turn, or None at the end."""
        self._reporter.postpone()
        if not self.run.settings.period:
            self._reporter.least_s = max(0.02, self.step_s / 4)
        if self.number is not None:
            self._post()
            self._follow()
        elif self._stands_by:
            self._follow()
        elif self.handover.news:
            # A job that does not train, because it evaluates, must not take data again.
            return self._poll_s
        else:
            self._join()
        if (member := self.ledger.member(self.number)) and not self.ledger.finished:
            self._choose_period()
            self._act(member)
        if self.ledger.finished or (self.is_leaving and self.number is None):
            self.handover.tell_state(self.run, self.ledger, 0, load=True, end="")
            return None
        if self._snapshots.pending and not (self.is_leaving or self._owes_update):
            with self._reporter.heartbeats():
                self._snapshots.proceed(self.ledger)
            return 0.001
        return self._poll_s

    @property
    def _stands_by(self) -> bool:
        """Whether another site has taken over this one's lot, and seems to finish the run."""
        if not self._is_standby or self.ledger.free:
            return False
        limit_s = self.job.lost_after_s + 2 * max(self._round_s, self.ledger.round_s)
        return self.now() - self._merged_at < limit_s

    @property
    def _owes_update(self) -> bool:
        return self.number is not None and self._is_asked and not self._is_posted

    def _choose_period(self) -> None:
        if not self.run.settings.period and self._automatic.follow(self.ledger, self.step_s):
            self.handover.tell(period=self.period)

    @property
    def _round_s(self) -> float:
        """The expected time of a round: that of the last one, unless this site is faster."""
        return min(filter(None, [self.ledger.round_s, self.step_s * self.period]), default=1.0)

    @property
    def _poll_s(self) -> float:
        share = _POLLS if self.ledger.caller is None else 2 * _POLLS
        return min(_longest_poll_s(self.job), max(0.01, self._round_s / share))

    # Joining

    def _join(self) -> None:
        """Loads the newest model, and appends the entry whose number becomes that of this site."""
        self.is_joining, self.client.on_transfer = True, self._reporter.on_transfer
        self._is_standby, self._stragglers = False, Stragglers(self.run)
        if not self._is_checked:
            create_or_check(self.run)
        self.handover.clear()
        self._log = self.run.load_newest(fetch=self._fetch)
        self._log.check_next()
        check_length(self._total, self._log, extend=self._extend)
        while self.ledger.total < self._total and self.ledger.finished:
            self._append(0, total=self._total)
        check_length(self._total, self._log, extend=False)
        if self.ledger.finished:
            log.warning(
                f"the run in {self.client.store} is finished; this job only loads its model"
            )
        elif not self._is_checked:
            self.client.probe(race=False)
        self._is_checked, self.client.outage_s = True, OUTAGE_S
        found = self._moments.newest() if self._moments and not self.ledger.finished else None
        self.job.moments, self.handover.inherited = found or (None, None)
        count = (self.pace + self.ahead) * self.job.unit
        while self.number is None and not (self.ledger.finished or self.is_leaving):
            self._append(self.ledger.next, join=self.job, claim=count, link=self._reporter.link)
        self.is_joining = False

    # Following the log

    def _append(self, by: int, payloads: list[Payload] | None = None, **fields: Any) -> bool:
        """Tries to write the next entry, and reads the log to its end; returns whether it won."""
        if won := self._log.propose(by, **fields):
            self._apply(*won, payloads or [])
        self._follow()
        return won is not None

    def _follow(self) -> None:
        # Another job may lengthen the run after this one's end.
        while self.ledger.merged < self._total and (found := self._log.peek()):
            merge = found[0].merge
            try:
                payloads = [] if merge is None else self._fetch(merge, self.ledger.merges + 1)
            except Damaged as error:
                self._drop(f"it could not read a merge: {error}")
                self.is_joining = True
                self._log = self.run.load_newest(fetch=self._fetch)
                return
            self._apply(*found, payloads, is_own=False)

    def _fetch(self, merge: Merge, number: int) -> list[Payload]:
        """As ``Run.fetch``; warns once if this site's link cannot keep up with the rounds."""
        begin = self.now()
        payloads, took_s = self.run.fetch(merge, number), self.now() - begin
        # A run that chooses its period makes rounds longer for a job that is loading its model.
        is_settled = self.run.settings.period or self._reporter.has_waited_for(number)
        if merge.outer and is_settled and self._slow_downloads < _SLOW_TRANSFERS:
            self._slow_downloads = (self._slow_downloads + 1) * (took_s > merge.round_s > 0)
            if self._slow_downloads == _SLOW_TRANSFERS:
                self._warn_of_link("downloading its result", took_s, merge.round_s)
        self._reporter.keeps_up = took_s <= merge.round_s or self._slow_downloads < _SLOW_TRANSFERS
        return payloads

    def _warn_of_link(self, transfer: str, took_s: float, round_s: float) -> None:
        # A round has a transfer in each direction.
        period = math.ceil(2.5 * self.period * took_s / round_s)
        log.warning(
            f"this site cannot keep up: a round takes {seconds_in_words(round_s)}, and {transfer} "
            f"{seconds_in_words(took_s)}. Its link needs a run with period={period}, or with fewer "
            "bits, as compress=TwoBit()"
        )

    def _apply(
        self, entry: Entry, checksum: int, payloads: list[Payload], *, is_own: bool = True
    ) -> None:
        ledger, merge, handover = self.ledger, entry.merge, self.handover
        member = ledger.member(self.number)
        updates = 0 if member is None else member.updates
        dealt = ledger.apply(entry, checksum)
        self._stragglers.follow(ledger, entry, dealt)
        if entry.join is not None and is_own:
            self._reporter.has_joined(entry.by, entry.link)
            self._is_asked = self._is_posted = False
            self._merged_at, self._called_step = self.now(), self.steps
            log.info(
                f"site {entry.by} joins {self.client.store} at {ledger.merged / ledger.total:.0%}"
            )
            news = {"site": entry.by, "load": True, "moments": bool(self.job.moments)}
            handover.tell_state(self.run, ledger, entry.by, **news)
        elif member is not None and entry.takeover == member.site:
            log.info(f"site {entry.by} trains the last samples of this site, since it is faster")
            self._is_standby = self._was_taken_over = True
            self._merged_at = self.now()
            self._forget_steps()
        elif merge is not None:
            self._merger.end_round(was_own=is_own)
            self._merged_at = self.now()
            self._automatic.works_s.extend([merge.work_s] if payloads else [])
            if member is None:
                self.run.step(merge, payloads, ledger.outer_steps)
                return
            handover.absorb(self.run, ledger, member.site, merge, payloads)
            if member.updates > updates:
                self._is_asked = self._is_posted = False
                self._drops *= not any(it[0] == member.site and it[1] for it in merge.took)
                if not self.run.settings.keep:
                    keys = [key_of("updates", member.site, updates, it) for it in self.run.pieces]
                    self.client.delete(keys)
                summary, handover.summary = handover.summary, None
                if self._moments is not None and summary is not None:
                    self._moments.save(summary, ledger.merges, member.site)
            if member.site in merge.left:
                self._reporter.site = None
            elif ledger.member(member.site) is None:
                late = "it was silent for longer than lost_after_s"
                self._drop(merge.refused.get(str(member.site), late))
        elif entry.is_call:
            self._called_at, self._called_step = self.now(), self.steps
        if self.number in dealt:
            handover.tell(deals=[dealt[self.number]])

    def _drop(self, reason: str) -> None:
        """Discards the steps that were not merged; the site joins again, unless that is futile."""
        if self.number is None:
            return
        self._drops += 1
        if self._drops >= _MOST_DROPS:
            raise RuntimeError(
                f"this job was dropped from the run {self._drops} times in a row, since {reason}; "
                "raise lost_after_s if it is slow, and call skip_step() if a loss is not finite"
            )
        log.warning(f"site {self.number} was dropped, since {reason}; its data is dealt again")
        self._forget_steps()
        self.handover.tell(site=None)

    def _forget_steps(self) -> None:
        self._reporter.site = None
        self._merger.end_round(was_own=False)
        self.handover.clear()

    # Rounds

    def _post(self) -> None:
        """Uploads an update that the training thread has cut."""
        begin, member = self.now(), self.ledger.members[str(self.number)]
        self.handover.encode(self.run)
        if self.handover.update is None or self._is_posted:
            return
        update, payloads = self.handover.update
        header = dumped(replace(update, run=self.run.settings.tag))
        first, *others = [
            (key_of("updates", member.site, member.updates, piece), bytes(it), header * (not piece))
            for piece, it in enumerate(payloads or [b""])
        ]
        if not (self.client.write_all(reversed(others)) and self.client.write_all([first])):
            self._drop(f"{first[0]} is left from a deleted run")
            return
        self._is_posted = True
        if payloads:
            self._upload_s = self.now() - begin
        if payloads and self._slow_uploads < _SLOW_TRANSFERS:
            wanted_s = max(1.0, self.period * self.step_s)
            self._slow_uploads = (self._slow_uploads + 1) * (self._upload_s > wanted_s)
            if self._slow_uploads == _SLOW_TRANSFERS:
                self._warn_of_link("uploading its update", self._upload_s, wanted_s)

    def _act(self, member: Member) -> None:
        ledger, unit = self.ledger, self.job.unit
        with self.handover.lock:
            is_settled = not self.handover.news
            is_low, is_idle = is_settled and self.queued < self._low, is_settled and self.is_idle
        has_room = length(member.lot) < (_MOST_PERIODS * self.period + self.ahead) * unit
        # One site should call most rounds, so that they do not race for every entry.
        steps = self.period + (ledger.merger not in (None, member.site)) * (1 + self.period // 4)
        self._due_step = self._called_step + steps
        # Two jobs must not take the same samples from each other for ever.
        may_take_over = is_idle and self.steps and not (self._was_taken_over or self.is_leaving)
        if is_low and has_room and ledger.free and not self.is_leaving:
            self._append(member.site, claim=(self.pace + self._low - self.queued) * unit)
        elif may_take_over and (slow := self._stragglers.find(ledger, member, self.step_s)):
            self._append(member.site, takeover=slow.site)
        elif not member.asked:
            if self.steps >= self._due_step or self.is_leaving or (is_idle and self._is_stalled()):
                self._append(member.site)
        elif self._is_posted:
            self._merge_if_due(member)
        # A site that has missed a whole round posts for the next one.
        if self.number and (member.asked or member.missed) and not self._is_asked:
            self._is_asked = True
            self.handover.tell(cut=True)

    def _is_stalled(self) -> bool:
        """Whether a site without data should call a round, for its own steps or for a lost lot."""
        silent = [it for it in self.ledger.members.values() if it.missed and it.lot]
        for member in silent:
            if member.site not in self._awaited and member.silent_s > 5 and not self.ledger.free:
                self._awaited.add(member.site)
                log.info(f"waiting for the samples of site {member.site}, until it is lost")
        limits = [it.job.lost_after_s / 3 for it in silent]
        pause_s = min([1.5 * max(self._round_s, self.ledger.round_s), *limits])
        holders = [it for it in self.ledger.members.values() if it.lot and it.site != self.number]
        if holders and not silent:
            # They call rounds themselves, unless they are gone.
            pause_s = max(pause_s, min(it.job.lost_after_s for it in holders) / 2)
        return self.has_news or self._is_posted or self.now() - self._merged_at > pause_s

    def _merge_if_due(self, member: Member) -> None:
        """One site merges when it has all updates or has waited enough; the others, in turn."""
        ledger, waited_s = self.ledger, self.now() - self._called_at
        patience_s = min(self._round_s, self.job.lost_after_s) / 2 + 2 * self.step_s + 0.1
        if self.is_idle and not (self.handover.update and self.handover.update[0].steps):
            # It does not know how long rounds take, and has nothing to lose.
            patience_s = max(
                patience_s, *(2 * _longest_poll_s(it.job) for it in ledger.members.values())
            )
        patience_s = min(patience_s, _LEAVING_S) if self.is_leaving else patience_s
        patience_s += 3 * self._upload_s
        if not (self.run.settings.period or self.is_leaving):
            patience_s += min(2 * slowest_link(ledger).up_s, self.period * self.step_s / 2)
        if first_merger(ledger) != member.site:
            work_s = ledger.work_s or self._upload_s * len(ledger.members)
            place = [*ledger.members].index(str(member.site)) / len(ledger.members)
            if waited_s <= (patience_s + 2 * work_s) * (1.25 + place):
                return
        assert self.handover.update is not None
        self._merger.updates[member.site] = self.handover.update
        if self._merger.gather(ledger) or waited_s > patience_s:
            self._merge(member.site)

    def _merge(self, site: int) -> None:
        begin, ledger, tag = self.now(), self.ledger, secrets.randbits(32)
        (merge, payloads), number = self._merger.merged(ledger, self.period), ledger.merges + 1
        if not self.client.write_all(
            (key_of("merges", number, tag, piece), bytes(payload), b"")
            for piece, payload in enumerate(payloads)
        ):
            # Pieces may be missing. The next turn tries again with another tag.
            return
        round_s, work_s = (round(self.now() - it, 3) for it in (self._merged_at, begin))
        merge = replace(merge, tag=tag if payloads else None, round_s=round_s, work_s=work_s)
        # It stays valid after joins, claims and calls, but not after a takeover of its samples.
        while self.number == site and self.ledger.merges < number:
            if not all(self.ledger.member(took[0]) for took in merge.took):
                return
            if self._append(site, payloads, merge=merge):
                self._save_if_due(number)

    def _save_if_due(self, number: int) -> None:
        ledger = self.ledger
        if ledger.finished or (number % SNAPSHOT_EVERY == 0 and not self._snapshots.pending):
            with self._reporter.heartbeats():
                self._snapshots.begin(ledger, lambda: self.is_leaving)
