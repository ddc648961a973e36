"""``Lendable``: arrays that an adapter may keep and change on a device between rounds."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any, Protocol

from localsgd.comm.communicator import Array


class Borrower(Protocol):
    """Has newer values of some arrays."""

    def give_back(self) -> None:
        """Writes them to the arrays."""


class Lendable(dict[str, Array]):
    """Arrays by name, which get their values back as soon as anything uses one of them.

    So checkpoints, changes of the parameters and rounds on the host need not know of devices.

    Attributes:
        borrower: what has the values now; None if the arrays have them.
    """

    borrower: Borrower | None = None

    def __getitem__(self, name: str) -> Array:
        self._recall()
        return super().__getitem__(name)

    def get(self, *arguments: Any) -> Any:
        self._recall()
        return super().get(*arguments)

    def items(self) -> Any:
        self._recall()
        return super().items()

    def values(self) -> Any:
        self._recall()
        return super().values()

    def __iter__(self) -> Iterator[str]:
        """Without this, ``dict(arrays)`` would bypass ``__getitem__``."""
        return super().__iter__()

    def __reduce__(self) -> tuple[Any, ...]:
        return dict, (dict(self),)

    def _recall(self) -> None:
        if self.borrower is not None:
            self.borrower.give_back()
            self.borrower = None
