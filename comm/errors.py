"""Errors that only a group of workers can have; each is raised on every rank that still runs."""

from __future__ import annotations

import json
from collections.abc import Iterator, Sequence
from typing import Any


class MismatchError(ValueError):
    """The ranks made different calls, or passed different values where they must be equal.

    Attributes:
        labels: the label of each rank's call, if the calls were valid but different.
    """

    def __init__(self, message: str, labels: Sequence[str] = ()) -> None:
        super().__init__(message)
        self.labels = tuple(labels)


class NoWeight(ValueError):
    """All ranks passed weight 0, so there is no mean. No buffer has changed."""


class NotFiniteError(ValueError):
    """A mean that must be finite has NaN or infinite elements.

    Each rank keeps its previous values of these elements.

    Attributes:
        found: for each rank, how many of its values are not finite, and the index of the first.
        ranks: the ranks with such values; empty if the mean of finite values overflowed.
    """

    def __init__(self, message: str, found: Sequence[tuple[int, int]]) -> None:
        super().__init__(message)
        self.found = tuple((count, first) for count, first in found)
        self.ranks = tuple(rank for rank, (count, _) in enumerate(self.found) if count)

    def __reduce__(self) -> tuple[Any, ...]:
        return type(self), (str(self), self.found), vars(self)


class RankFailure(RuntimeError):
    """Another rank died, failed, closed the group, or did not respond before the deadline.

    Attributes:
        ranks: the ranks of the group that failed or are missing.
    """

    def __init__(self, message: str, ranks: Sequence[int]) -> None:
        super().__init__(message)
        self.ranks = tuple(ranks)

    def __reduce__(self) -> tuple[Any, ...]:
        return type(self), (str(self), self.ranks), vars(self)


class RankSilent(RankFailure):
    """Ranks did not respond before the deadline; they may still be alive."""


def name_ranks(ranks: Sequence[int]) -> str:
    """Names ranks in a message: ``rank 3`` or ``ranks 0, 2``."""
    words = ", ".join(str(rank) for rank in ranks)
    return f"rank {words}" if len(ranks) == 1 else f"ranks {words}"


def require_length(nbytes: int, expected: int, source: int) -> None:
    """Raises MismatchError unless a message from ``source`` has the expected length."""
    if nbytes != expected:
        raise MismatchError(
            f"the message from rank {source} must have {expected} bytes, got {nbytes}"
        )


def require_equal(values: Sequence[Any], what: str) -> None:
    """Raises MismatchError with the first difference and its ranks unless all values are equal."""
    if len({json.dumps(value, sort_keys=True) for value in values}) == 1:
        return
    entries = [dict(_entries(value)) for value in values]
    for path in dict.fromkeys(path for own in entries for path in own):
        found: dict[str, list[int]] = {}
        for rank, own in enumerate(entries):
            found.setdefault(own.get(path, "absent"), []).append(rank)
        if len(found) > 1:
            parts = [f"{name_ranks(ranks)}: {text}" for text, ranks in found.items()]
            raise MismatchError(f"{what}{path} must be equal on all ranks, got {'; '.join(parts)}")


def _entries(value: Any, path: str = "") -> Iterator[tuple[str, str]]:
    """The path and the text of everything in a value that has no entries itself."""
    if value and isinstance(value, dict | list):
        for key, entry in value.items() if isinstance(value, dict) else enumerate(value):
            yield from _entries(entry, f"{path}[{key!r}]")
    else:
        yield path, json.dumps(value)
