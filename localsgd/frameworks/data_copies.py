"""Compares the hosts' copies of a data set that the workers divide by index."""

from __future__ import annotations

import sys
from collections.abc import Mapping, Sized
from contextlib import suppress
from hashlib import sha256
from typing import Any

import numpy as np
from torch import Tensor

from localsgd.comm import Communicator
from localsgd.comm.support.log import log

# The samples that are compared, and the values of each of their fields.
_SAMPLES, _VALUES = 16, 256


def compare_copies(comm: Communicator, dataset: Any, name: str, if_meant: str) -> None:
    """Warns if hosts have different samples, or another order of them. Collective.

    Args:
        name: what the program calls the data set.
        if_meant: what to do if each worker has other data on purpose.
    """
    if len(comm.topology.hosts) == 1 or comm.growable or comm.joining:
        return
    own = None
    # Some streams have a ``__len__`` that raises, and not all tensors have a list of values.
    with suppress(TypeError, AttributeError, RuntimeError):
        own = [len(dataset), _digest(dataset)] if isinstance(dataset, Sized) else None
    found = comm.collect(own, label="the data set")
    other = next((rank for rank, it in enumerate(found) if it != found[0]), 0)
    if other and comm.rank == 0 and None not in found:
        first, second = found[0][0], found[other][0]
        how = "the same length, but other samples or another order"
        log.warning(
            f"{name} differs between rank 0 and rank {other} "
            f"({how if first == second else f'{first} and {second} samples'}). Workers divide it "
            "by index, so an epoch repeats some samples and leaves out others: copy the same files "
            f"to every host, and sort lists of files. If each worker has its own data, {if_meant}"
        )


def _digest(dataset: Any) -> str:
    """A digest of some samples; empty if reading them would run the program's code."""
    of_arrow = getattr(sys.modules.get("datasets"), "Dataset", ())
    if issubclass(type(dataset), of_arrow):
        # Arrow neither decodes nor transforms.
        table = dataset.with_format("arrow")
        samples = [table[index].to_pylist() for index in _spread(len(dataset))]
    elif type(dataset) in (list, tuple):
        samples = [dataset[index] for index in _spread(len(dataset))]
    else:
        return ""
    return sha256(repr(_portable(samples)).encode()).hexdigest()[:16]


def _spread(count: int) -> range:
    return range(0, count, count // _SAMPLES + 1)


def _portable(value: Any) -> Any:
    """What must be equal on all hosts: no paths, and no floats, which may be rounded otherwise."""
    if isinstance(value, Mapping):
        return [_portable(value[key]) for key in sorted(value, key=str)]
    if isinstance(value, Tensor | np.ndarray):
        return _portable(value.reshape(-1)[:_VALUES].tolist())
    if isinstance(value, list | tuple):
        return [_portable(it) for it in value[:_VALUES]]
    is_text = isinstance(value, str) and "/" not in value
    return value if is_text or isinstance(value, int) else None
