"""Gives each worker the batches of a stream that it would get under DDP, without communication.

By default accelerate lets rank 0 read a stream and send every batch, so workers would wait for each
other in every step. Here each reads the whole stream, and keeps every n-th batch.
"""

from __future__ import annotations

import copy
import warnings
from collections.abc import Iterator, Sized
from contextlib import contextmanager
from types import NoneType
from typing import Any

from accelerate.data_loader import IterableDatasetShard
from torch import Generator
from torch.utils.data import IterableDataset

from localsgd.checks import caller_level
from localsgd.comm.support.patches import patched


@contextmanager
def dividing_by_batch(accelerator: Any) -> Iterator[None]:
    """Prepares streams in this way, unless the program has set ``dispatch_batches``."""
    config, prepare = accelerator.dataloader_config, accelerator.prepare_data_loader
    if config.dispatch_batches is not None:
        yield
        return

    def prepare_whole(loader: Any, *others: Any, **by_name: Any) -> Any:
        is_shared = accelerator.num_processes > 1 and not accelerator.is_divided(loader)
        if is_shared and hasattr(loader.dataset, "n_shards"):
            loader = copy.copy(loader)
            vars(loader)["dataset"] = _Whole(loader.dataset)
        prepared = prepare(loader, *others, **by_name)
        # accelerate takes a stream's attribute ``generator`` for one of torch.
        if not isinstance(getattr(prepared, "synchronized_generator", None), (Generator, NoneType)):
            prepared.rng_types = [kind for kind in prepared.rng_types if kind != "generator"]
        return prepared

    with (
        patched(config, dispatch_batches=False),
        patched(accelerator, prepare_data_loader=prepare_whole),
    ):
        yield


def count_samples(loader: Any) -> Any:
    """Lets ``gather_for_metrics`` drop the samples that fill up the last batch of a stream.

    accelerate does that only for data with a length. Returns the prepared loader.
    """
    shard = getattr(loader, "dataset", None)
    if isinstance(shard, IterableDatasetShard) and not shard.drop_last:
        is_unknown = not isinstance(shard.dataset, Sized | _Counted)
        if is_unknown and not loader.num_workers:
            batch_size = shard.batch_size * (1 if shard.split_batches else shard.num_processes)
            shard.dataset = _Counted(shard.dataset, loader, batch_size)
    return loader


def warn_of_padding(loader: Any) -> None:
    """Warns if ``gather_for_metrics`` cannot drop the samples that fill up this loader's batches.

    Each of the loader's processes fills up its own last batch, and does not report by how much.
    """
    shard = getattr(loader, "dataset", None)
    if not isinstance(shard, IterableDatasetShard) or shard.drop_last:
        return
    # With a single process, the length of a stream tells.
    if loader.num_workers > (1 if isinstance(shard.dataset, Sized) else 0):
        warnings.warn(
            "gather_for_metrics counts some samples of this stream twice, unless they fill the "
            f"last batches of all workers, since its loader has num_workers={loader.num_workers}: "
            "evaluate with num_workers=0",
            stacklevel=caller_level(),
        )


class _Counted:
    """A stream that tells its loader how many samples the last batch of all workers has."""

    def __init__(self, dataset: Any, loader: Any, batch_size: int) -> None:
        self._dataset, self._loader, self._batch_size = dataset, loader, batch_size

    def __getattr__(self, name: str) -> Any:
        if name.startswith("_"):
            raise AttributeError(name)
        return getattr(self._dataset, name)

    def __iter__(self) -> Iterator[Any]:
        count = 0
        for sample in self._dataset:
            count += 1
            yield sample
        # The loader reads one batch ahead, so this comes before its last one.
        self._loader.remainder = count % self._batch_size


class _Whole(IterableDataset[Any]):
    """Keeps accelerate from dividing a stream of ``datasets`` by files, whose lengths differ."""

    def __init__(self, dataset: Any) -> None:
        self._dataset = dataset

    def __iter__(self) -> Iterator[Any]:
        yield from self._dataset

    def set_epoch(self, epoch: int) -> None:
        self._dataset.set_epoch(epoch)
