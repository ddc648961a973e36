"""The worker and the part of the model of every rank."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from ..errors import MismatchError, name_ranks
from ..topology import Topology


@dataclass(frozen=True)
class Parts:
    """The parts of several workers.

    Attributes:
        members: the ranks of each worker, in the order of their parts.
        samples: "each" if the ranks of a worker train on different samples, otherwise "same".
    """

    members: tuple[tuple[int, ...], ...]
    samples: str

    @classmethod
    def of(cls, given: Sequence[Sequence[Any]]) -> Parts:
        """Makes the parts from the arguments of all ranks.

        Args:
            given: for each rank, the numbers of its worker and part, and ``samples``.

        Raises:
            ValueError: if they do not fit together.
        """
        workers: dict[int, dict[int, int]] = {}
        for rank, (worker, part, samples) in enumerate(given):
            for name, number in (("worker", worker), ("part", part)):
                if not isinstance(number, int) or number < 0:
                    raise ValueError(f"{name} must be a number from 0, got {number} on rank {rank}")
            if samples not in ("each", "same") or samples != given[0][2]:
                raise ValueError(
                    f"samples must be 'each' or 'same', equal on all ranks, got {given[0][2]!r} on "
                    f"rank 0 and {samples!r} on rank {rank}"
                )
            other = workers.setdefault(worker, {}).setdefault(part, rank)
            if other != rank:
                raise ValueError(
                    f"the ranks of a worker must hold different parts, got part {part} of worker "
                    f"{worker} on ranks {other}, {rank}"
                )
        ordered = [dict(sorted(workers[worker].items())) for worker in sorted(workers)]
        _check(sorted(workers), ordered)
        return cls(tuple(tuple(parts.values()) for parts in ordered), given[0][2])

    @classmethod
    def parse(cls, text: str, samples: str = "each") -> Parts:
        """Reads the result of ``str``."""
        workers = (ranks.split(",") for ranks in text.split("/"))
        return cls(tuple(tuple(map(int, ranks)) for ranks in workers), samples)

    def __str__(self) -> str:
        return "/".join(",".join(map(str, ranks)) for ranks in self.members)

    @property
    def size(self) -> int:
        """The number of workers."""
        return len(self.members)

    def place_of(self, rank: int) -> tuple[int, int]:
        """The worker of a rank, and the rank's part."""
        worker = next(index for index, ranks in enumerate(self.members) if rank in ranks)
        return worker, self.members[worker].index(rank)

    def names(self, ranks: Sequence[int]) -> str:
        """Names ranks with their workers in a message: ``rank 3 of worker 1``."""
        workers = list(dict.fromkeys(str(self.place_of(rank)[0]) for rank in ranks))
        plural = "" if len(workers) == 1 else "s"
        return f"{name_ranks(ranks)} of worker{plural} {', '.join(workers)}"

    def topology(self, of_ranks: Topology) -> Topology:
        """The hosts of the workers. Workers share a host if their ranks with the same part do."""
        hosts: dict[tuple[int, ...], list[int]] = {}
        for worker, ranks in enumerate(self.members):
            hosts.setdefault(tuple(of_ranks.host_of[rank] for rank in ranks), []).append(worker)
        return Topology.of(hosts.values())

    def values(self, found: Sequence[Any]) -> list[Any]:
        """The value of every worker, from the values of all ranks.

        Raises:
            MismatchError: if the ranks of a worker have different values.
        """
        for first, *others in self.members:
            for rank in others:
                # Two NaN are not equal, but have the same text.
                if found[rank] != found[first] and repr(found[rank]) != repr(found[first]):
                    raise MismatchError(
                        f"the ranks of a worker must do the same, got {found[first]} on rank "
                        f"{first} and {found[rank]} on rank {rank}"
                    )
        return [found[ranks[0]] for ranks in self.members]


def _check(numbers: Sequence[int], workers: Sequence[Mapping[int, int]]) -> None:
    """Raises ValueError unless all workers have the same parts, in the order of their ranks."""
    first = workers[0]
    for number, parts in zip(numbers, workers, strict=True):
        if len(parts) != len(first):
            raise ValueError(
                f"workers must have equally many ranks, got worker {numbers[0]} on "
                f"{name_ranks(sorted(first.values()))} and worker {number} on "
                f"{name_ranks(sorted(parts.values()))}"
            )
        if parts.keys() != first.keys():
            raise ValueError(
                f"every worker must hold the same parts, got {list(first)} in worker {numbers[0]} "
                f"and {list(parts)} in worker {number}"
            )
    for part in first:
        ranks = [parts[part] for parts in workers]
        if ranks != sorted(ranks):
            raise ValueError(
                f"workers must be numbered in the order of their ranks, got part {part} of workers "
                f"{', '.join(map(str, numbers))} on ranks {', '.join(map(str, ranks))}"
            )
