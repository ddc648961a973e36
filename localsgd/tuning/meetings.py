"""``Message``: how workers tell each other their times."""

from __future__ import annotations

from typing import Any

from localsgd.comm.communicator import Communicator, Request

LABEL = "the times of the last steps"


class Message:
    """A rank's times after a step, which all ranks exchange at once or in the background."""

    def __init__(self, step: int, own: list[Any]) -> None:
        self.step = step
        self._own, self._of_ranks = own, list[Any]()
        self._request: Request | None = None

    def start(self, comm: Communicator) -> None:
        if self._request is None and not self._of_ranks:
            self._request = comm.start(self._exchange)

    def of_ranks(self, comm: Communicator) -> list[Any]:
        """Collective, unless it has started."""
        if self._request is not None:
            self._request.wait()
        elif not self._of_ranks:
            self._exchange(comm)
        return self._of_ranks

    def _exchange(self, comm: Communicator) -> None:
        self._of_ranks = comm.collect_ranks(self._own, label=LABEL)

    def __getstate__(self) -> dict[str, Any]:
        if self._request is not None:
            self._request.wait()
        return {**vars(self), "_request": None}
