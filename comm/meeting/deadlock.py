"""Finds two ranks that wait for each other in different groups.

The check is exact. Each of them is in a collective that the other has not entered, and has no other
thread that could enter it.
"""

from __future__ import annotations

import threading
from typing import NamedTuple, Protocol

from ..waiting import Background

# Threads that make no collectives, or only as work of a ``Background``.
_OWN_THREADS = ("localsgd-background", "localsgd-round", "localsgd-lock")
_LIBRARIES = ("tqdm.", "multiprocessing.", "torch.utils.data.")
# How ``run_threads`` names the ranks, each of which has only its own groups.
_RANK = "rank "


class Blocked(NamedTuple):
    """A rank of another host that can make no call until all ranks have entered its collective.

    Attributes:
        sequence: the number of that collective.
        begun: the number of collectives that it has begun in each of its groups, by their numbers.
    """

    sequence: int
    begun: dict[int, int]


class Membership(Protocol):
    """This rank in one of its groups.

    Attributes:
        sequence: the number of collectives that it has begun.
    """

    sequence: int

    def fail(self, error: BaseException) -> None:
        """Leaves the group, and tells the others why."""

    def blocked(self) -> dict[int, Blocked]:
        """The ranks of other hosts that have said that they are blocked here, by world rank."""


def is_only_caller() -> bool:
    """Whether no other thread of this rank can begin a collective while this one waits."""
    own = threading.current_thread()
    others = [thread for thread in threading.enumerate() if thread is not own]
    if own.name.startswith(_RANK):
        main = threading.main_thread()
        others = [each for each in others if each is not main and not each.name.startswith(_RANK)]
    elif own is not threading.main_thread():
        return False
    return all(map(_makes_no_calls, others)) and Background.are_all_idle()


def _makes_no_calls(thread: threading.Thread) -> bool:
    code = getattr(thread, "_target", None) or type(thread)
    module = getattr(code, "__module__", None) or ""
    return thread.name.startswith(_OWN_THREADS) or module.startswith(_LIBRARIES)
