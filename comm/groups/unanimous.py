"""Finds out whether all ranks do something that only some of them might do."""

from __future__ import annotations

import threading
from contextlib import suppress

from ..communicator import Communicator
from ..errors import RankFailure
from .group import Group


def is_unanimous(comm: Communicator, step: int, *, label: str, timeout_s: float) -> bool:
    """Whether all ranks call this after the same step; those that do get the same answer.

    The others need no call: they answer with their next collective. Since they may first wait for
    this rank elsewhere, as in torch.distributed, the answer is False after the timeout.
    """
    if not isinstance(comm, Group):
        return False
    question = _Question(comm, step, label)
    # The next collective reports a lost rank.
    with suppress(TimeoutError, RankFailure):
        comm.start(lambda _: question.ask()).wait(timeout_s)
    return question.close()


class _Question:
    """One rank's part; it runs in the background, so that the caller can leave it."""

    def __init__(self, comm: Group, step: int, label: str) -> None:
        self._comm, self._step, self._label, self._lock = comm, step, label, threading.Lock()
        self._is_open, self._answer = True, False

    def ask(self) -> None:
        while self._comm.optional_barrier():
            with self._lock:
                found = self._comm.collect([self._step, self._is_open, self._label])
                self._answer = all(it == [self._step, True, self._label] for it in found)
                # A rank that has asked after an earlier step may still ask after this one.
                if not self._is_open or self._step == min(step for step, *_ in found):
                    return

    def close(self) -> bool:
        """The answer. If there is none yet, it is False, and the others will get that, too."""
        with self._lock:
            self._is_open = False
            return self._answer
