"""``Office``: what workers that are threads share, such as mailboxes."""

from __future__ import annotations

import threading
import time
from collections import defaultdict
from collections.abc import Callable, Sequence
from dataclasses import dataclass

from ..communicator import Array, Call, Json
from ..errors import require_length

# The name of a group, and of a mailbox: the group, sender, receiver and tag.
Name = tuple[int, ...]
Key = tuple[Name, int, int, int]

_LOOK_AGAIN_S = 0.01


@dataclass
class Newcomer:
    """A worker that was started in a running job.

    Attributes:
        starter: the worker that has started it.
        called: what it was told, if it joins on its own.
        offer: what the others check before they admit it; None until it wants to join.
        answer: why it is refused, or the members, name and facts of the group that admits it; None
            until this is decided.
    """

    starter: int
    called: Call | None = None
    offer: Json = None
    answer: str | tuple[Sequence[int], Name, Json] | None = None


class Office:
    """What the workers of one run share: mailboxes, and which workers have ended and how.

    Attributes:
        workers: the number of workers so far; they are numbered from 0.
        newcomers: those that were started later, by number.
        ended: the errors of the workers that have ended, or None.
        failure: the first error that ends the run, and the worker that raised it; None for the
            program.
    """

    def __init__(self, size: int, *, fault_tolerant: bool, respawn: bool = False) -> None:
        self.size, self.fault_tolerant, self.respawn = size, fault_tolerant, respawn
        self.workers, self.newcomers = size, dict[int, Newcomer]()
        # Runs the program in a worker with this number.
        self.start: Callable[[int], None] = lambda worker: None
        # Empty boxes are removed, since there may be one for every pair of workers.
        self.boxes: dict[Key, list[Array]] = {}
        self.news: dict[tuple[Name, int], list[bytes]] = defaultdict(list)
        self.lock = threading.Lock()
        self.ended: dict[int, BaseException | None] = {}
        # For each group that has lost workers: those that want to continue.
        self._remaining: dict[Name, set[int]] = {}
        self.failure: tuple[BaseException, int | None] | None = None

    def enter(self, rank: int) -> None:
        """Called when the thread of a worker begins."""

    def put(self, key: Key, message: Array, sender: int, receiver: int) -> Callable[[], bool]:
        """Puts a message into a mailbox. Workers are given by their number among all.

        Returns:
            A function that tells whether it has arrived.
        """
        with self.lock:
            self.boxes.setdefault(key, []).append(message)
        return lambda: True

    def tell(self, key: tuple[Name, int], record: bytes) -> None:
        """Leaves an announcement for a rank of a group."""
        with self.lock:
            self.news[key].append(record)

    def take(self, key: Key, into: Array, *, exact: bool) -> int | None:
        """Takes the next message of a mailbox; returns its length in bytes, or None.

        Raises:
            MismatchError: with ``exact``, if its length differs from that of ``into``.
        """
        with self.lock:
            box = self.boxes.get(key)
            if box is None:
                return None
            if exact:
                require_length(box[0].size, into.size, key[1])
            message = box.pop(0)
            if not box:
                del self.boxes[key]
        into[: message.size] = message
        return message.size

    def wait(self, worker: int, done: Callable[[], bool]) -> None:
        """Waits in a worker's thread until ``done()`` is true."""
        while not done():
            time.sleep(_LOOK_AGAIN_S)

    def meet(self, name: Name, members: Sequence[int], me: int) -> list[int]:
        """Waits until all members of a group have called this or ended; returns the former."""
        here = self._remaining.setdefault(name, set())
        here.add(me)
        self.wait(me, lambda: all(member in here or member in self.ended for member in members))
        return [member for member in members if member in here]

    def add(self, newcomer: Newcomer) -> Callable[[], bool]:
        """Starts another worker; returns a function that tells whether it is running."""
        with self.lock:
            worker, self.workers = self.workers, self.workers + 1
            self.newcomers[worker] = newcomer
        self.start(worker)
        return lambda: worker not in self.ended

    def end(self, rank: int | None, error: BaseException | None) -> None:
        """Notes that a worker, or with None the program, has ended. An error may end all waits."""
        with self.lock:
            if rank is not None:
                self.ended[rank] = error
            continues = self.fault_tolerant and rank is not None
            if error is not None and self.failure is None and not continues:
                self.failure = error, rank


@dataclass
class Sent:
    """A sent message, which was copied.

    Attributes:
        has_arrived: tells whether it has arrived.
    """

    has_arrived: Callable[[], bool]

    def done(self) -> bool:
        return True


class Receipt:
    """A message that is being received.

    Attributes:
        nbytes: its length, once it has arrived.
    """

    def __init__(self, office: Office, key: Key, into: Array, *, exact: bool = True) -> None:
        self._office, self._key, self._into, self._exact = office, key, into, exact
        self._here = False
        self.nbytes = into.size

    def done(self) -> bool:
        if not self._here:
            length = self._office.take(self._key, self._into, exact=self._exact)
            if length is not None:
                self.nbytes, self._here = length, True
        return self._here
