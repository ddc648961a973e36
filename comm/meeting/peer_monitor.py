"""Finds out which ranks cause a wait, what they last did, and which rank reports it.

The board knows the ranks of this host; ranks of other hosts are asked. A rank that is itself
waiting for others is not late, so only the end of a chain of waiting ranks is reported. The report
comes from one rank that waits for the late one directly, if possible on the same host.
"""

from __future__ import annotations

import json
import math
import os
import struct
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import NamedTuple

from ..communicator import RECORD_BYTES, Transport
from ..errors import MismatchError, RankFailure, RankSilent, name_ranks
from ..topology import Topology
from ..waiting import Clock, Late, Monitor
from .board import Board, Progress, Sighting
from .deadlock import Blocked, Membership, is_only_caller

# The kinds of messages between hosts.
_FORMAT = struct.Struct("<4q")
FAILED, LEFT, _ASKS, _WAITS, _REPORTED = range(1, 6)
_TEXT_BYTES = RECORD_BYTES - _FORMAT.size
# How much later other ranks report, if the first does not: on its host, and on each other host.
_SECOND_S, _ELSEWHERE_S, _HOST_S, _MOST_HOSTS = 1.0, 2.0, 0.25, 24
# The most that counts between two checks of a condition: during a longer gap, this rank was stopped
# itself.
_LONGEST_STEP_S = 1.0
_STATES = {
    "R": "is running",
    "S": "is sleeping",
    "D": "is waiting for a disk or a file system",
    "T": "is stopped",
    "t": "is stopped by a debugger",
}


class Answer(NamedTuple):
    """The answer of a waiting rank on another host.

    Attributes:
        ranks: the ranks that it is waiting for.
        words: for some of them, the rank and a description of what it last did.
    """

    ranks: list[int]
    words: list[tuple[int, str]]


class HostMessages:
    """One rank's messages to and from other hosts about failed, closed and late ranks.

    Ranks of one host use the board instead. Ranks check for these messages while they wait for
    others. A rank that fails tells every rank of the other hosts. A rank that closes the group
    tells those that receive its headers, or all if it used point-to-point messages. A rank that has
    waited for long asks the missing ranks what they are waiting for; those that are waiting answer.

    Attributes:
        answers: the answers to this rank's last question, by rank.
        reported: the ranks that others have reported as late, since it was last emptied.
        unanswered: the ranks that have asked this one, and the collective in which they wait.
        blocked: what ranks have said with their last question, if they can make no other call.
    """

    def __init__(self, transport: Transport) -> None:
        self._transport = transport
        self._failed: dict[int, str] = {}
        self._left: dict[int, int] = {}
        self.answers: dict[int, Answer] = {}
        self.reported: set[int] = set()
        self.unanswered: dict[int, int] = {}
        self.blocked: dict[int, Blocked] = {}

    def ask(self, sequence: int, dests: Sequence[int], begun: Mapping[int, int]) -> None:
        """Asks ranks which ranks they are waiting for, in collective number ``sequence``.

        ``begun`` is that of ``Blocked``; empty if this rank is not blocked.
        """
        self.answers.clear()
        text = json.dumps([*begun.items()])
        self.tell(_ASKS, sequence, text if len(text) <= _TEXT_BYTES else "[]", dests)

    def answer(self, answer: Answer) -> None:
        """Answers all ranks that have asked."""
        words = list(answer.words)
        while len(text := json.dumps([answer.ranks, words]).encode()) > _TEXT_BYTES and words:
            words.pop()
        if len(text) <= _TEXT_BYTES:
            for dest, sequence in self.unanswered.items():
                self.tell(_WAITS, sequence, text.decode(), [dest])
        self.unanswered.clear()

    def check(self, missing: Sequence[int], sequence: int) -> None:
        """Reads new messages; raises RankFailure if a rank has failed or a missing one has left.

        Args:
            missing: the ranks that this one is waiting for. A failed rank ends every wait, even if
                it is not among them, since other ranks wait for it.
            sequence: the number of the current collective.
        """
        self.read(sequence)
        for rank, reason in self._failed.items():
            raise RankFailure(f"rank {self._transport.names[rank]} failed: {reason}", [rank])
        for rank in missing:
            # Messages that a rank sent before it left may still arrive.
            if self._left.get(rank, sequence) < sequence:
                raise RankFailure(self.gone(rank), [rank])

    def read(self, sequence: int) -> None:
        """Reads new messages, in or after collective number ``sequence``."""
        for record in self._transport.news():
            rank, state, number, length = _FORMAT.unpack_from(record)
            text = record[_FORMAT.size : _FORMAT.size + length].decode(errors="replace")
            if state == LEFT:
                self._left[rank] = number
            elif state == FAILED:
                self._failed.setdefault(rank, text)
                self.blocked.pop(rank, None)
            elif state == _ASKS:
                self.unanswered[rank] = number
                self.blocked[rank] = Blocked(number, dict(json.loads(text)))
            elif state == _WAITS and number == sequence:
                self.answers[rank] = Answer(*json.loads(text))
            elif state == _REPORTED and number == sequence:
                self.reported.update(json.loads(text))

    def gone(self, rank: int) -> str:
        """How a rank of another host has left the group; empty if it has not."""
        if rank not in self._left:
            return ""
        return f"rank {self._transport.names[rank]} has closed the group or ended"

    def tell(self, state: int, sequence: int, text: str, dests: Sequence[int]) -> None:
        """Tells ranks about this one in collective number ``sequence``.

        Args:
            state: FAILED, with the reason as the text; or LEFT, if it has closed the group.
        """
        data = text.encode()[:_TEXT_BYTES]
        head = _FORMAT.pack(self._transport.rank, state, sequence, len(data))
        record = (head + data).ljust(RECORD_BYTES, b"\0")
        for dest in dests:
            self._transport.announce(record, dest)


class ConditionTimer:
    """Measures how long a condition, such as being stopped (SIGSTOP), has held for each rank."""

    def __init__(self, patience_s: float, clock: Clock) -> None:
        """
        Args:
            patience_s: how long it may hold; infinity for no limit.
        """
        self.patience_s, self._clock = patience_s, clock
        self._seen: dict[int, tuple[float, float]] = {}

    def too_long(self, rank: int, *, is_so: bool) -> bool:
        """Whether the condition has held for too long; call it repeatedly with the current state.

        The time restarts whenever the condition does not hold.
        """
        if not is_so:
            self._seen.pop(rank, None)
            return False
        now = self._clock()
        lasted_s, before = self._seen.get(rank, (0.0, now))
        lasted_s += min(now - before, _LONGEST_STEP_S)
        self._seen[rank] = lasted_s, now
        return lasted_s >= self.patience_s


class PeerMonitor(Monitor):
    """What one rank of a group knows about the others.

    Attributes:
        messages: those to and from other hosts.
        traded: the number of the last collective that all hosts have entered.
        waits_in_pairs: whether the hosts exchange their headers as in ``pairs.py``. Those of a
            fault-tolerant job do not, since each must see for itself which ranks are lost.
    """

    def __init__(
        self,
        board: Board,
        progress: Progress,
        transport: Transport,
        topology: Topology,
        number: int,
        clock: Clock,
        stopped_s: float,
        on_its_way_s: float,
    ) -> None:
        """
        Args:
            number: identifies the group.
            stopped_s: how long a rank of this host may be stopped (SIGSTOP).
            on_its_way_s: how long to wait for messages of a rank that has left.
        """
        self.rank, self.traded = transport.rank, 0
        self.waits_in_pairs = topology.is_paired and not transport.fault_tolerant
        self._board, self._progress, self.messages = board, progress, HostMessages(transport)
        self._transport, self._number, self._clock = transport, number, clock
        self._world_ranks = transport.names
        self.world_rank = self._world_ranks[self.rank]
        self._hosts, self._host_of = topology.hosts, topology.host_of
        self._elsewhere = [r for r in topology.host_of if r not in board.ranks]
        self._stopped = ConditionTimer(stopped_s, clock)
        self._gone = ConditionTimer(on_its_way_s, clock)
        self._noted = 0.0
        # The collective in which this rank has last asked other hosts.
        self._asked_in = -1
        self._others = [r for r in board.ranks if r != self.rank]
        self._steps: dict[int, int] = {}

    def check(self, missing: Sequence[int]) -> None:
        self.check_failed(missing)
        self._check_gone(missing)
        self._check_deadlock(missing)

    def check_failed(self, missing: Sequence[int]) -> None:
        """As ``check``, but ranks may have closed the group."""
        self._board.beat()
        self._board.check(missing)
        self._check_stopped(missing)
        if self._elsewhere:
            self.messages.check(missing, self._board.sequence)
            if self.messages.unanswered:
                late = self.late(missing)
                known = list(zip(late.ranks, late.words, strict=True))
                self.messages.answer(Answer(late.ranks, known))
        self._transport.check(missing)

    def _check_stopped(self, missing: Sequence[int]) -> None:
        """Raises RankSilent if ranks of this host have been stopped for too long."""
        stopped = self._stopped
        if math.isfinite(stopped.patience_s):
            here = [rank for rank in missing if rank in self._board.ranks]
            late = [
                rank for rank in here if stopped.too_long(rank, is_so=self._board.is_stopped(rank))
            ]
            if late:
                words = "; ".join(self._words(rank, (), "") for rank in late)
                raise RankSilent(f"stopped for more than {stopped.patience_s:g} s: {words}", late)

    def _check_gone(self, missing: Sequence[int]) -> None:
        """Raises RankFailure if a missing rank left or died without sending its message.

        Such a rank has entered the current collective; otherwise an earlier check had raised.
        """
        for rank in missing:
            reason = self._board.gone(rank) or self.messages.gone(rank)
            if self._gone.too_long(rank, is_so=bool(reason)):
                raise RankFailure(reason, [rank])

    def _check_deadlock(self, missing: Sequence[int]) -> None:
        """Raises MismatchError if a rank waits for this one in another group."""
        found = self._blocked_here(missing) or self._blocked_elsewhere()
        if found is None or not is_only_caller():
            return
        world_rank, other = found
        error = MismatchError(
            f"all ranks must make the same call, but {self._names([self.rank])} waits in "
            f"{self._board.sighting(self.rank).name} for {name_ranks([world_rank])}, which "
            "waits for it in another group: have they taken different numbers of steps?"
        )
        # Neither collective can be taken back.
        self._progress.groups[self._number].fail(error)
        other.fail(error)
        raise error

    def _blocked_here(self, missing: Sequence[int]) -> tuple[int, Membership] | None:
        """The world rank of a late rank of this host that is blocked by this one, and where."""
        for rank in set(missing).intersection(self._board.ranks):
            note = self._progress.note(self._world_ranks[rank], self._clock())
            if note is None or note.group == self._number:
                continue
            other = self._progress.groups.get(note.group)
            if other and other.sequence < note.blocked_in and self._board.is_behind(rank):
                return self._world_ranks[rank], other
        return None

    def _blocked_elsewhere(self) -> tuple[int, Membership] | None:
        """The same for other hosts, once both ranks have waited long enough to ask."""
        sequence = self._board.sequence
        # No other thread may be reading the messages of the other groups.
        if self._asked_in != sequence or not is_only_caller():
            return None
        for number, other in [*self._progress.groups.items()]:
            for world_rank, blocked in other.blocked().items() if number != self._number else ():
                is_late = blocked.begun.get(self._number, sequence) < sequence
                if is_late and other.sequence < blocked.sequence:
                    return world_rank, other
        return None

    def blocked(self) -> dict[int, Blocked]:
        """The ranks of other hosts that have said that they are blocked here, by world rank."""
        if not self._elsewhere or self._transport.is_outdated():
            return {}
        self.messages.read(self._board.sequence)
        return {self._world_ranks[rank]: said for rank, said in self.messages.blocked.items()}

    def computed_s(self) -> float:
        """The seconds between the last call and this one; 0 if it was already read."""
        entered, left = self._board.moments
        if not 0 < left < entered or entered == self._noted:
            return 0.0
        self._noted = entered
        return entered - left

    def show(self, missing: Sequence[int]) -> None:
        ranks = [self._world_ranks[rank] for rank in missing]
        blocked_in = self._board.sequence if missing and is_only_caller() else 0
        self._progress.show(self._number, ranks, self._clock(), blocked_in)
        for rank in missing:
            if rank in self._board.ranks:
                self._steps.setdefault(rank, self._step_of(rank))
        if not missing:
            self._steps.clear()

    def ask(self, missing: Sequence[int]) -> float:
        away = [rank for rank in missing if rank not in self._board.ranks]
        # Other ranks of their hosts may know what those do that do not answer.
        hosts = {self._host_of[rank] for rank in away}
        dests = [rank for host in hosts for rank in self._hosts[host]]
        if self.waits_in_pairs:
            # A peer may be waiting for any other host.
            dests = self._elsewhere
        groups = [*self._progress.groups.items()] if is_only_caller() else []
        self._asked_in = self._board.sequence
        self.messages.ask(self._asked_in, dests, {number: each.sequence for number, each in groups})
        first = next(rank for rank in self._board.ranks if rank == self.rank or rank not in missing)
        delay_s = 0.0 if self.rank == first else _SECOND_S
        if len(away) == len(missing):
            delay_s += _ELSEWHERE_S + _HOST_S * min(self._host_of[self.rank], _MOST_HOSTS)
        return delay_s

    def late(self, missing: Sequence[int]) -> Late:
        waiting: dict[int, list[int]] = {}
        told = {
            rank: words for answer in self.messages.answers.values() for rank, words in answer.words
        }
        ranks, open_ranks = set(), list(missing)
        while open_ranks:
            rank = open_ranks.pop()
            if rank not in waiting and rank not in ranks:
                answer = self._waits_for(rank)
                if answer is None:
                    ranks.add(rank)
                else:
                    waiting[rank] = answer.ranks
                    open_ranks += [other for other in answer.ranks if other != self.rank]
        # If ranks wait for each other, all of them are late.
        late = sorted(ranks or missing)
        words = [self._words(rank, waiting.get(rank, ()), told.get(rank, "")) for rank in late]
        heard = {self._host_of[rank] for rank in (self.rank, *self.messages.answers)}
        is_silent = heard.isdisjoint(self._host_of[rank] for rank in late)
        return Late(late, words, self._board.sighting(self.rank).name, self._names(late), is_silent)

    def should_report(self, missing: Sequence[int], since: float) -> bool:
        late = set(self.late(missing).ranks)
        told, self.messages.reported = self.messages.reported, set()
        if not late & set(missing):
            return False
        away = late.difference(self._board.ranks)
        if away == late <= told or any(self._has_reported(r, late, since) for r in self._others):
            return False
        # If a whole host is lost, report it only once.
        reported = sorted(late.union(*(self._hosts[self._host_of[rank]] for rank in away)))
        self._board.report_late(json.dumps(reported), self._clock())
        if any(self._has_reported(r, late, since) for r in self._others if r < self.rank):
            return False
        text = json.dumps(reported[:100])
        self.messages.tell(_REPORTED, self._board.sequence, text, self._elsewhere)
        return True

    def _has_reported(self, rank: int, late: set[int], since: float) -> bool:
        text, at = self._board.reported_late(rank)
        try:
            return at > since and late <= set(json.loads(text))
        except ValueError:
            # The list did not fit on the page.
            return at > since

    def _waits_for(self, rank: int) -> Answer | None:
        """The ranks that a rank is waiting for in this group; None if it is not known to wait."""
        if rank not in self._board.ranks:
            return self.messages.answers.get(rank)
        note = self._progress.note(self._world_ranks[rank], self._clock())
        if note is None or note.group != self._number:
            return None
        return Answer([self._world_ranks.index(number) for number in note.ranks], [])

    def _words(self, rank: int, waits_for: Sequence[int], told: str) -> str:
        """Describes what a rank last did; ``told`` is what ranks of its host know about it."""
        also = f"; it is waiting for {self._names(waits_for[:1])}" if waits_for else ""
        if rank in self._board.ranks:
            return f"{self._names([rank])} {self._near(rank, self._board.sighting(rank))}{also}"
        if told:
            return told
        others = [r for r in self._hosts[self._host_of[rank]] if r != rank]
        beside = f" with {self._names(others)}" if others else ""
        place = f"{self._names([rank])}, on another host{beside}"
        if also:
            return f"{place}{also}"
        if self.traded == self._board.sequence:
            return f"{place}, has begun this collective but not finished it"
        if self.traded == 0:
            return f"{place}, has sent nothing yet"
        ago = self._ago(self._board.moments[1])
        return (
            f"{place}, last responded {ago} ago, in collective {self.traded}: it is computing, or "
            "was lost"
        )

    def _near(self, rank: int, seen: Sighting) -> str:
        step, before = self._step_of(rank), self._steps.get(rank, 0)
        note = self._progress.note(self._world_ranks[rank], self._clock())
        doing = " and is computing"
        if note is not None and note.group != self._number:
            doing = f" and is waiting in another group for world rank {note.ranks[0]}"
        if not seen.entered:
            where = "has made no call yet"
        elif seen.left >= seen.entered:
            where = f"finished {seen.name} {self._ago(seen.left)} ago{doing}"
        else:
            where = f"began {seen.name} {self._ago(seen.entered)} ago"
        if step:
            where += f" at step {step}"
        if 0 < before < step:
            where += f", {step - before} further than when this wait began"
        return f"{where}{process_words(seen.process)}"

    def _names(self, ranks: Sequence[int]) -> str:
        """Ranks by their numbers in the world, which a group of some of them does not change."""
        return name_ranks([self._world_ranks[rank] for rank in ranks])

    def _step_of(self, rank: int) -> int:
        return self._progress.step_of(self._world_ranks[rank])

    def _ago(self, moment: float) -> str:
        return f"{max(self._clock() - moment, 0.0):.0f} s"


def process_words(number: int) -> str:
    """The state of another process, in parentheses."""
    if number == os.getpid():
        return ""
    try:
        state = Path(f"/proc/{number}/stat").read_text().rpartition(")")[2].split()[0]
    except OSError:
        return ""
    return f" (process {number} {_STATES.get(state, f'is in state {state}')})"
