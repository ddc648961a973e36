"""Refuses loaders with unequal batch sizes, of which accelerate would give overlapping parts."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

from localsgd.checks.introspection import calling_lines
from localsgd.comm import Communicator, MismatchError
from localsgd.comm.groups.unanimous import is_unanimous
from localsgd.frameworks.data_copies import compare_copies

USE_SAMPLER = (
    "for batches that differ between workers, use DataLoader(data, "
    "batch_sampler=localsgd.torch.ShardSampler(len(data), batch_size))"
)
# How long a rank waits for the others to prepare a loader, too.
_TIMEOUT_S = 10.0


@contextmanager
def advising(name: str, remedy: str) -> Iterator[None]:
    """Adds a remedy to the error that ranks differ in a value whose name ends like this."""
    try:
        yield
    except MismatchError as error:
        if f"{name}=" not in str(error):
            raise
        raise MismatchError(f"{error}; {remedy}") from None


class BatchSizes:
    """The batch sizes of the loaders that one ``Accelerator`` has divided among the workers."""

    def __init__(self, comm: Communicator) -> None:
        self._comm, self._sizes = comm, list[int]()
        # Whether ranks have met with loaders that may be meant for different things.
        self._is_undecided = False

    def add(self, prepared: Any) -> None:
        """Compares a prepared loader if all ranks prepare it now; one rank may do that alone."""
        if not (size := _divided_size(prepared)):
            return
        self._sizes.append(size)
        if is_unanimous(self._comm, 0, label="loader", timeout_s=_TIMEOUT_S):
            first, *others = self._comm.collect(calling_lines())
            if all(lines == first for lines in others):
                self._compare_loader(prepared)
            else:
                self._is_undecided = True

    def check_trained(self, loader: Any) -> None:
        """Compares the loader of the first backward pass, if ``add`` could not."""
        if self._is_undecided and _divided_size(loader):
            self._is_undecided = False
            if is_unanimous(self._comm, 0, label="trained loader", timeout_s=_TIMEOUT_S):
                self._sizes = [_divided_size(loader)]
                self._compare_loader(loader)

    def _compare_loader(self, loader: Any) -> None:
        self.compare()
        name, if_meant = "the data set of a loader", "do not prepare the loader"
        compare_copies(self._comm, loader.dataset, name, if_meant)

    def compare(self) -> None:
        """Raises MismatchError if loaders since the last call differ. Collective."""
        own, self._sizes = self._sizes, []
        # A worker that joins prepares its objects while the others train.
        if self._comm.growable or self._comm.joining:
            return
        found = self._comm.collect(own, label="the batch sizes of loaders")
        for sizes in zip(*found, strict=True) if len({*map(len, found)}) == 1 else ():
            if len({*sizes}) > 1:
                raise MismatchError(
                    "batch_size must be equal on every rank in a loader that accelerate divides, "
                    f"got {[*sizes]}: {USE_SAMPLER}"
                )


def _divided_size(loader: Any) -> int:
    """The batch size of a loader that accelerate divides; 0 for any other."""
    for name in ("batch_sampler", "sampler", "dataset"):
        shard: Any = getattr(loader, name, None)
        if hasattr(shard, "num_processes") and getattr(shard, "batch_size", None):
            return int(shard.batch_size)
    return 0
