"""Recognizes a sampler with which a program has divided the data among the workers itself."""

from __future__ import annotations

import random
from collections.abc import Iterator, Sized
from contextlib import contextmanager
from copy import copy, deepcopy
from typing import Any
from zlib import crc32

import numpy as np
import torch
from torch.utils.data import Subset

from localsgd.comm import Communicator

# About this many indices of the dataset are compared.
_COMPARED = 4096
_FIRST_SAMPLES = 8


def has_length_of_share(sampler: Sized, samples: int, ranks: int) -> bool:
    """Whether a sampler is as long as one rank's share; it may also choose a part for all."""
    return len(sampler) != samples and abs(len(sampler) - samples / ranks) < 1


def yields_own_share(sampler: Any, source: Any, dataset: Sized, comm: Communicator) -> bool:
    """Whether the ranks' samplers yield different indices, except for padding. Collective.

    The sampler and the random generators stay as they are.

    Args:
        source: the loader's data, to which the indices refer; maybe a ``Subset`` of ``dataset``.
    """
    one_in = 1 + len(dataset) // _COMPARED
    with _keeping_generators():
        drawn = _copy_of(sampler, dataset)
        while isinstance(source, Subset) and source is not dataset:
            drawn, source = [int(source.indices[it]) for it in drawn], source.dataset
        if len(source) == len(sampler):
            # Indices into other data say nothing, so its first samples are compared instead.
            first = repr([source[index] for index in range(min(_FIRST_SAMPLES, len(source)))])
            return len(set(comm.collect(crc32(first.encode()), label="the first samples"))) > 1
        names = map(str, drawn)
        own = sorted({it for it in names if crc32(it.encode()) % one_in == 0})
    found = comm.collect([len(sampler), own], label="the indices of the samplers")
    padding = max(0, sum(length for length, _ in found) - len(dataset))
    indices = [index for _, theirs in found for index in theirs]
    return len(indices) - len(set(indices)) <= padding


def _copy_of(sampler: Any, dataset: object) -> Any:
    """A sampler may count its epochs or have a generator, so a copy of it is read."""
    try:
        return deepcopy(sampler, {id(dataset): dataset})
    except (TypeError, RuntimeError):
        # It has something that cannot be copied, such as a lock or a process group.
        return copy(sampler)


@contextmanager
def _keeping_generators() -> Iterator[None]:
    of_python, of_numpy = random.getstate(), np.random.get_state()
    try:
        with torch.random.fork_rng(devices=[]):
            yield
    finally:
        random.setstate(of_python)
        np.random.set_state(of_numpy)
