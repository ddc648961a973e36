"""``Respawn``: decides how many workers to start for lost ones, and when to give up."""

from __future__ import annotations

from ..support.log import log

# After this many failures in a row, others would fail as well.
_MOST_IN_VAIN = 3


class Respawn:
    """The workers that this one has started in the place of lost ones."""

    def __init__(self) -> None:
        # Failures before the last worker that has joined do not count.
        self._started = self._joined = self._forgiven = 0
        self._has_given_up = False

    def count(self, vacant: int, underway: int, joined: int) -> int:
        """The number of workers to start now; the caller starts them.

        Args:
            vacant: how many workers the job lacks.
            underway: how many of those that were started may still join.
            joined: how many of them have joined so far.
        """
        failed = self._started - underway - joined
        if joined > self._joined:
            self._joined, self._forgiven = joined, failed
        if vacant <= underway or self._has_given_up:
            return 0
        vain = failed - self._forgiven
        if vain >= _MOST_IN_VAIN:
            self.give_up(f"{vain} workers in a row have ended before they joined")
            return 0
        self._started += vacant - underway
        return vacant - underway

    def give_up(self, reason: str) -> None:
        """Starts no more workers, and prints why."""
        self._has_given_up = True
        log.warning(f"{reason}; no more are started")
