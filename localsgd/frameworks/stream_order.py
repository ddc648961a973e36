"""Gives all ranks the same order of a stream, of which each then keeps its share.

A stream that is shuffled without a seed has another order on each rank, so they would repeat some
samples and omit others. Its random generators therefore get the states of rank 0. That is too late
for a stream of ``datasets``, whose ``shuffle`` has already put its files in an order.
"""

from __future__ import annotations

import random
import zlib
from collections.abc import Iterator, Mapping
from itertools import chain, islice
from types import FunctionType, ModuleType
from typing import Any

import numpy as np
import torch
from accelerate.data_loader import IterableDatasetShard
from accelerate.utils import broadcast_object_list

from localsgd.comm import Communicator
from localsgd.comm.support.log import log

_GENERATORS = random.Random, np.random.Generator, np.random.RandomState, torch.Generator
# Longer containers hold samples, and not the parts of a stream.
_MOST_PARTS = 1024


def agree_on_order(loader: Any, comm: Communicator) -> None:
    """Call it on all ranks with a prepared loader, before it is read. Collective for a stream.

    Raises:
        ValueError: on every rank, if the ranks have different orders, and cannot share that of
            rank 0.
    """
    shard = getattr(loader, "dataset", None)
    if not isinstance(shard, IterableDatasetShard) or comm.size == 1:
        return
    has_other_orders = len({*comm.collect(_seeds_of_datasets(shard.dataset))}) > 1
    if has_other_orders and loader.num_workers:
        raise ValueError(
            "with dataloader_num_workers, a stream of datasets must have the same order on all "
            "ranks, got different ones: give its shuffle a seed, as in shuffle(seed=0)"
        )
    generators = _generators_in(shard.dataset)
    states = [*map(_state_of, generators)]
    of_first = comm.collect([len(states), states if comm.rank == 0 else None], label="the stream")
    if all(count == len(states) for count, _ in of_first):
        for generator, state in zip(generators, of_first[0][1], strict=True):
            _set_state(generator, state)
    # The processes of a loader cannot communicate.
    if not loader.num_workers:
        size = shard.batch_size * (1 if shard.split_batches else shard.num_processes)
        shard.dataset = _Compared(shard.dataset, comm, size, may_be_equal=not has_other_orders)


class _Compared:
    """A stream that rank 0 reads for all, if its first samples differ between ranks."""

    def __init__(
        self, dataset: Any, comm: Communicator, batch_size: int, *, may_be_equal: bool
    ) -> None:
        self._dataset = dataset
        self._comm = comm
        self._batch_size = batch_size
        self._may_be_equal = may_be_equal
        self._is_equal: bool | None = None

    def __getattr__(self, name: str) -> Any:
        if name.startswith("_"):
            raise AttributeError(name)
        return getattr(self._dataset, name)

    def __len__(self) -> int:
        return len(self._dataset)

    def __iter__(self) -> Iterator[Any]:
        samples = iter(self._dataset)
        if self._is_equal is None:
            first = [*islice(samples, self._batch_size)]
            samples = chain(first, samples)
            digests = self._comm.collect(_digest_of(first), label="the stream's first samples")
            self._is_equal = self._may_be_equal and len(set(digests)) == 1
            if not self._is_equal and self._comm.rank == 0:
                log.warning(
                    "the stream differs between ranks, so rank 0 sends every batch, and workers "
                    "wait for each other in every step: give its shuffle a seed"
                )
        if self._is_equal:
            yield from samples
            return
        while True:
            own = [*islice(samples, self._batch_size)] if self._comm.rank == 0 else None
            (batch,) = broadcast_object_list([own])
            if not batch:
                return
            yield from batch


def _seeds_of_datasets(stream: object) -> int:
    """A digest of the generators with which ``datasets`` has shuffled this stream."""
    parts = _parts_of(stream, set())
    owners = [part for part in parts if type(part).__module__ == "datasets.iterable_dataset"]
    return _digest_of([*map(_state_of, _generators_in(owners))])


def _generators_in(stream: object) -> list[Any]:
    return [part for part in _parts_of(stream, set()) if isinstance(part, _GENERATORS)]


def _parts_of(part: object, seen: set[int]) -> Iterator[object]:
    """An object and its attributes, at any depth."""
    if id(part) in seen or isinstance(part, type | ModuleType | FunctionType | random.SystemRandom):
        return
    seen.add(id(part))
    yield part
    parts = part if isinstance(part, dict | list | tuple) else getattr(part, "__dict__", ())
    if len(parts) <= _MOST_PARTS and not isinstance(part, _GENERATORS):
        for inner in [*(parts.values() if isinstance(parts, Mapping) else parts)]:
            yield from _parts_of(inner, seen)


def _state_of(generator: Any) -> Any:
    """As plain values."""
    if isinstance(generator, np.random.Generator):
        return _plain(generator.bit_generator.state)
    if isinstance(generator, np.random.RandomState):
        return _plain(generator.get_state(legacy=False))
    return _plain(generator.getstate() if hasattr(generator, "getstate") else generator.get_state())


def _set_state(generator: Any, state: Any) -> None:
    if isinstance(generator, np.random.Generator):
        generator.bit_generator.state = state
    elif isinstance(generator, np.random.RandomState):
        generator.set_state(state)
    elif isinstance(generator, random.Random):
        version, numbers, next_gaussian = state
        generator.setstate((version, tuple(numbers), next_gaussian))
    else:
        generator.set_state(torch.tensor(state, dtype=torch.uint8, device="cpu"))


def _plain(value: Any) -> Any:
    """Lists, dicts, numbers and text; any other object becomes the name of its class."""
    if isinstance(value, Mapping):
        return {str(key): _plain(inner) for key, inner in value.items()}
    if isinstance(value, list | tuple):
        return [*map(_plain, value)]
    if hasattr(value, "tolist"):
        return value.tolist()
    return value if isinstance(value, str | int | float | None) else type(value).__name__


def _digest_of(samples: list[Any]) -> int:
    return zlib.crc32(ascii(_plain(samples)).encode())
