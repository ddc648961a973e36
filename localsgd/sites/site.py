"""``Site``: follows the log in the background, posts updates, calls rounds, and merges them.

One rule makes it safe: a site may create an entry only after it has applied all earlier ones, and
the store lets only one site create it. Times only decide who tries, and so affect only speed.
"""

from __future__ import annotations

import math
import secrets
import threading
import time
from collections.abc import Callable, Mapping
from dataclasses import replace
from itertools import zip_longest
from typing import Any
from zlib import crc32

from localsgd.arrays import Rule
from localsgd.comm.log import log
from localsgd.comm.units import seconds_in_words
from localsgd.sites.client import Damaged
from localsgd.sites.handover import Handover
from localsgd.sites.ledger import Ledger, Member, length
from localsgd.sites.lot import COMPUTED, stored_order
from localsgd.sites.merging import Merger
from localsgd.sites.pieces import Payload
from localsgd.sites.records import Entry, Job, Merge, Settings, dumped, key_of, log_key
from localsgd.sites.run import Log, Run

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
# After this many means in a row that take longer to download than to make, a site says so.
_SLOW_DOWNLOADS = 3


def check_settings(own: Settings, of_run: Settings, store: object) -> None:
    """Raises ValueError, naming the first difference, unless a job fits the run."""

    def described(settings: Settings) -> list[str]:
        tensors = [it for group in (*settings.arenas, settings.buffers) for it in group]
        return [f"{it.names[0]!r} {it.dtype}{it.shape}" for it in tensors]

    pairs = zip_longest(described(own), described(of_run), fillvalue="no more tensors")
    found = [f"the model must have {theirs}, got {it}" for it, theirs in pairs if it != theirs]
    special = {
        "frozen": "frozen parameters must have the same values, got others",
        "shuffle": "shuffle must give the same order (with the same numpy), got another",
        "arenas": "tied weights and memory formats must be the same, got others",
    }
    if own.shuffle == COMPUTED and of_run.shuffle == stored_order():
        # The run was started by a version that stored the order of any number of samples.
        own = replace(own, shuffle=of_run.shuffle)
    for name, value in vars(own).items():
        if name != "tag" and value != (theirs := getattr(of_run, name)):
            found.append(special.get(name) or f"{name} must be {theirs}, got {value}")
    if found:
        raise ValueError(f"to join the run in {store}, {found[0]}; a new run needs another store")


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
    has_news = is_idle = is_leaving = False
    error: BaseException | None = None

    def __init__(self, run: Run, handover: Handover, job: Job, rules: Mapping[str, Rule]) -> None:
        self.run, self.client, self.handover, self._job = run, run.client, handover, job
        self.now: Callable[[], float] = time.monotonic
        self.wake, self._merger = threading.Event(), Merger(run, rules)
        self._period = run.settings.period
        self.pace, self._slow_downloads = min(self._period, _FIRST_PACE), 0
        self.number: int | None = None
        self._awaited: set[int] = set()
        self._drops, self._upload_s, self._is_checked = 0, 0.0, False

    @property
    def ledger(self) -> Ledger:
        """The state of the run as far as this site has read."""
        return self._log.ledger

    @property
    def is_urgent(self) -> bool:
        """Whether the last step has made a round due, or the data run low."""
        return self.steps == self._due_step or self.queued == self._low - 1

    @property
    def _low(self) -> int:
        return self.ahead + self.pace // 2 + 1

    def serve(self) -> None:
        """Takes turns until the site has ended, and passes an error to the training thread."""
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
        if self.number is not None:
            self._post()
            self._follow()
        elif self.handover.news:
            # A job that does not train, because it evaluates, must not take data again.
            return self._poll_s
        else:
            self._join()
        if (member := self.ledger.member(self.number)) and not self.ledger.finished:
            self._act(member)
        if self.ledger.finished or (self.is_leaving and self.number is None):
            self.handover.tell_state(self.run, self.ledger, 0, load=True, end="")
            return None
        return self._poll_s

    @property
    def _round_s(self) -> float:
        """The expected time of a round: that of the last one, unless this site is faster."""
        return min(filter(None, [self.ledger.round_s, self.step_s * self._period]), default=1.0)

    @property
    def _poll_s(self) -> float:
        share = _POLLS if self.ledger.caller is None else 2 * _POLLS
        return min(_longest_poll_s(self._job), max(0.01, self._round_s / share))

    # Joining

    def _create_or_check(self) -> None:
        run, client = self.run, self.client
        if client.get(log_key(0), len) is None:
            client.probe(race=True)
        # Jobs of an array start together, and one may have been faster.
        if client.get(log_key(0), len) is None:
            run.save(None, run.settings.tag)
            client.create(log_key(0), dumped(run.settings))
        of_run = Log(client).settings
        check_settings(run.settings, of_run, client.store)
        run.settings = of_run

    def _join(self) -> None:
        """Loads the newest model, and appends the entry whose number becomes that of this site."""
        if not self._is_checked:
            self._create_or_check()
        self.handover.clear()
        self._log = self.run.load_newest(fetch=self._fetch)
        self._log.check_next()
        if self.ledger.finished:
            log.warning(
                f"the run in {self.client.store} is finished; this job only loads its model"
            )
        elif not self._is_checked:
            self.client.probe(race=False)
        self._is_checked, self.client.outage_s = True, OUTAGE_S
        count = (self.pace * 3 // 2 + 1 + self.ahead) * self._job.unit
        while self.number is None and not (self.ledger.finished or self.is_leaving):
            self._append(self.ledger.next, join=self._job, claim=count)

    # Following the log

    def _append(self, by: int, payloads: list[Payload] | None = None, **fields: Any) -> bool:
        """Tries to write the next entry, and reads the log to its end; returns whether it won."""
        ledger, client = self.ledger, self.client
        entry = Entry(by, ledger.previous, secrets.randbits(32), **fields)
        self._log.check_last()
        data = dumped(entry)
        if has_won := client.create(log_key(ledger.next), data):
            self._apply(entry, crc32(data), payloads or [])
        self._follow()
        return has_won

    def _follow(self) -> None:
        while found := self._log.peek():
            merge = found[0].merge
            try:
                payloads = [] if merge is None else self._fetch(merge, self.ledger.merges + 1)
            except Damaged as error:
                self._drop(f"it could not read a merge: {error}")
                self._log = self.run.load_newest(fetch=self._fetch)
                return
            self._apply(*found, payloads, is_own=False)

    def _fetch(self, merge: Merge, number: int) -> list[Payload]:
        """As ``Run.fetch``; warns once if this site's link cannot keep up with the rounds."""
        begin = self.now()
        payloads, took_s = self.run.fetch(merge, number), self.now() - begin
        if merge.outer and self._slow_downloads < _SLOW_DOWNLOADS:
            self._slow_downloads = (self._slow_downloads + 1) * (took_s > merge.round_s > 0)
            if self._slow_downloads == _SLOW_DOWNLOADS:
                # It must also upload as much.
                period = math.ceil(2.5 * self._period * took_s / merge.round_s)
                log.warning(
                    f"this site cannot keep up: a round takes {seconds_in_words(merge.round_s)}, "
                    f"and downloading its result {seconds_in_words(took_s)}. Its link needs a run "
                    f"with period={period}, or with fewer bits, as compress=E3M0()"
                )
        return payloads

    def _apply(
        self, entry: Entry, checksum: int, payloads: list[Payload], *, is_own: bool = True
    ) -> None:
        ledger, merge, handover = self.ledger, entry.merge, self.handover
        member = ledger.member(self.number)
        updates = 0 if member is None else member.updates
        dealt = ledger.apply(entry, checksum)
        if entry.join is not None and is_own:
            self.number, self._is_asked, self._is_posted = entry.by, False, False
            self._merged_at, self._called_step = self.now(), self.steps
            log.info(
                f"site {entry.by} joins {self.client.store} at {ledger.merged / ledger.total:.0%}"
            )
            handover.tell_state(self.run, ledger, entry.by, site=entry.by, load=True)
        elif merge is not None:
            self._merger.end_round(was_own=is_own)
            self._merged_at = self.now()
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
            if member.site in merge.left:
                self.number = None
            elif ledger.member(member.site) is None:
                late = "it was silent for longer than lost_after_s"
                self._drop(merge.refused.get(str(member.site), late))
        elif not entry.claim:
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
        self.number = None
        self._merger.end_round(was_own=False)
        self.handover.clear()
        self.handover.tell(site=None)

    # Rounds

    def _post(self) -> None:
        """Uploads an update that the training thread has cut."""
        begin, member = self.now(), self.ledger.members[str(self.number)]
        self.handover.encode(self.run)
        if self.handover.update is None or self._is_posted:
            return
        update, payloads = self.handover.update
        for piece, payload in reversed([*enumerate(payloads or [b""])]):
            key = key_of("updates", member.site, member.updates, piece)
            header = b"" if piece else dumped(replace(update, run=self.run.settings.tag))
            if not self.client.write(key, bytes(payload), header):
                self._drop(f"{key} is left from a deleted run")
                return
        self._is_posted = True
        if payloads:
            self._upload_s = self.now() - begin

    def _act(self, member: Member) -> None:
        ledger, unit = self.ledger, self._job.unit
        with self.handover.lock:
            is_settled = not self.handover.news
            is_low, is_idle = is_settled and self.queued < self._low, is_settled and self.is_idle
        has_room = length(member.lot) < (_MOST_PERIODS * self._period + self.ahead) * unit
        # One site should call most rounds, so that they do not race for every entry.
        steps = self._period + (ledger.merger not in (None, member.site)) * (1 + self._period // 4)
        self._due_step = self._called_step + steps
        if is_low and has_room and ledger.free and not self.is_leaving:
            self._append(member.site, claim=(self.pace + self._low - self.queued) * unit)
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
        """The caller merges when it has all updates or has waited enough; the others, in turn."""
        ledger, waited_s = self.ledger, self.now() - self._called_at
        patience_s = min(self._round_s, self._job.lost_after_s) / 2 + 2 * self.step_s + 0.1
        if self.is_idle and not (self.handover.update and self.handover.update[0].steps):
            # It does not know how long rounds take, and has nothing to lose.
            patience_s = max(
                patience_s, *(2 * _longest_poll_s(it.job) for it in ledger.members.values())
            )
        patience_s = min(patience_s, _LEAVING_S) if self.is_leaving else patience_s
        patience_s += 3 * self._upload_s
        if ledger.caller != member.site:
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
        (merge, payloads), number = self._merger.merged(ledger), ledger.merges + 1
        for piece, payload in enumerate(payloads):
            self.client.write(key_of("merges", number, tag, piece), bytes(payload))
        round_s, work_s = (round(self.now() - it, 3) for it in (self._merged_at, begin))
        merge = replace(merge, tag=tag if payloads else None, round_s=round_s, work_s=work_s)
        # It stays valid after joins, claims and calls.
        while self.number == site and self.ledger.merges < number:
            if self._append(site, payloads, merge=merge):
                self._save_if_due(number)

    def _save_if_due(self, number: int) -> None:
        ledger = self.ledger
        if number % SNAPSHOT_EVERY == 0 or ledger.finished:
            self.run.save(ledger, secrets.randbits(32))
            if not self.run.settings.keep:
                self.run.delete_old(ledger)
