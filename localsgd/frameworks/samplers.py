"""Recognizes a sampler with which a program has divided the data among the workers itself."""

from __future__ import annotations

import random
from collections.abc import Iterator, Sized
from contextlib import contextmanager
from copy import copy, deepcopy
from hashlib import sha256
from typing import Any
from zlib import crc32

import numpy as np
import torch
from torch.utils.data import Subset

from localsgd.comm import Communicator

_FIRST_SAMPLES = 8


def has_length_of_share(sampler: Sized, samples: int, ranks: int) -> bool:
    """Whether a sampler is as long as one rank's share; it may also choose a part for all."""
    return len(sampler) != samples and abs(len(sampler) - samples / ranks) < 1


def yields_own_share(sampler: Any, source: Any, dataset: Sized, comm: Communicator) -> bool:
    """Whether the ranks' samplers yield different indices, in any order. Collective.

    Shares may overlap, as when they are drawn with replacement. A random part for all ranks is
    equal here, since all draw with one seed. The sampler and the generators stay as they are.

    Args:
        source: the loader's data, to which the indices refer; maybe a ``Subset`` of ``dataset``.
    """
    with _equal_generators():
        drawn = _copy_of(sampler, dataset)
        while isinstance(source, Subset) and source is not dataset:
            drawn, source = [int(source.indices[it]) for it in drawn], source.dataset
        if len(source) == len(sampler):
            # Indices into other data say nothing, so its first samples are compared instead.
            first = repr([source[index] for index in range(min(_FIRST_SAMPLES, len(source)))])
            return len(set(comm.collect(crc32(first.encode()), label="the first samples"))) > 1
        own = sum(int(sha256(str(it).encode()).hexdigest()[:8], 16) for it in drawn)
    return len(set(comm.collect(own, label="the indices of the samplers"))) > 1


def _copy_of(sampler: Any, dataset: object) -> Any:
    """A sampler may count its epochs or have a generator, so a copy of it is read."""
    try:
        return deepcopy(sampler, {id(dataset): dataset})
    except (TypeError, RuntimeError):
        # It has something that cannot be copied, such as a lock or a process group.
        return copy(sampler)


@contextmanager
def _equal_generators() -> Iterator[None]:
    of_python, of_numpy = random.getstate(), np.random.get_state()
    try:
        with torch.random.fork_rng(devices=[]):
            random.seed(0)
            np.random.seed(0)
            torch.default_generator.manual_seed(0)
            yield
    finally:
        random.setstate(of_python)
        np.random.set_state(of_numpy)
