"""Merges one section of all saved ranks, as a flush would, and puts shards together."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import cached_property
from typing import Any

import numpy as np

from localsgd.arrays.buffers import is_merged, merged_buffers
from localsgd.arrays.means import flush_weights, is_inexact, weighted_mean
from localsgd.comm.communicator import Array
from localsgd.comm.dtypes import work_dtype
from localsgd.operations.checkpoint.folder import CheckpointError
from localsgd.operations.checkpoint.sections import Section, name_at, restored_rule
from localsgd.operations.checkpoint.trees import KeyPath, checksum, children, nodes

_MOST_ITERATIONS = 1_000
IN_PROGRAM = "only its program can put the parts together: load it there, and save the state dict"


@dataclass
class SavedSection:
    """A section in the file of one rank of a worker."""

    worker: int
    section: Section
    state: Any

    @cached_property
    def entries(self) -> dict[str, Any]:
        """The arrays from which a flush would start, and all other values."""
        if self.section.is_flat:
            found = {(key,): value for key, value in self.state.items()}
        else:
            found = dict(_leaves(self.state, ()))
        return {name_at(path): value for path, value in found.items()} | self.section.starts


def _leaves(tree: object, path: KeyPath) -> Iterator[tuple[KeyPath, Any]]:
    """A container without arrays, such as a list of losses, counts as one."""
    if isinstance(tree, np.ndarray) or not any(isinstance(it, np.ndarray) for it in nodes(tree)):
        yield path, tree
        return
    for key, child in children(tree).items():
        yield from _leaves(child, (*path, key))


def merge_section(ranks: Sequence[SavedSection], release: Callable[[], None]) -> dict[str, Any]:
    """The entries of the model; those that no flush changes are the first worker's.

    Args:
        release: frees the memory of the saved arrays that were read so far.

    Raises:
        CheckpointError: if the ranks do not have one model.
    """
    holders: dict[str, list[SavedSection]] = defaultdict(list)
    for rank in ranks:
        for name in rank.entries:
            holders[name].append(rank)
    buffers = _merge_buffers(holders)
    merged = {}
    for name, own in holders.items():
        if name in buffers:
            merged[name] = buffers[name]
        elif name in own[0].section.shards:
            merged[name] = _put_together(name, own)
        else:
            merged[name] = _merge_entry(name, own)
        release()
    for rank in ranks:
        for left, (right, weight, dim) in rank.section.singular.items():
            if rank is holders[left][0]:
                merged[left], merged[right] = _singular_vectors(merged[weight], dim, merged[left])
    return merged


def _singular_vectors(weight: Array, dim: int, start: Array) -> tuple[Array, Array]:
    """Those of the largest singular value, by power iteration from a left one."""
    dtype = work_dtype(weight.dtype)
    matrix = np.moveaxis(weight, dim, 0).reshape(start.size, -1).astype(dtype)
    left = start.astype(dtype)
    largest = 0.0
    for _ in range(_MOST_ITERATIONS):
        product = matrix @ _normalized(left @ matrix.conj())
        value = float(np.linalg.norm(product))
        left = product / value if value > 0 else left
        if not value > largest * (1 + 1e-6):
            break
        largest = value
    return left.astype(start.dtype), _normalized(left @ matrix.conj()).astype(start.dtype)


def _normalized(vector: Array) -> Array:
    return vector / max(float(np.linalg.norm(vector)), 1e-12)


def _merge_buffers(holders: Mapping[str, Sequence[SavedSection]]) -> dict[str, Array]:
    # The stages of a pipeline have different buffers.
    names_by_ranks: dict[tuple[int, ...], list[str]] = defaultdict(list)
    for name, ranks in holders.items():
        section = ranks[0].section
        is_due = is_merged(restored_rule(section.rules.get(name, "keep")))
        if is_due and name not in section.shards and _are_alike(name, ranks):
            names_by_ranks[tuple(map(id, ranks))].append(name)
    merged: dict[str, Array] = {}
    for names in names_by_ranks.values():
        ranks = holders[names[0]]
        _require_one_group(names, ranks)
        rules = {name: restored_rule(ranks[0].section.rules[name]) for name in names}
        states = [{name: rank.entries[name] for name in names} for rank in ranks]
        weights = flush_weights([rank.section.weight for rank in ranks])
        merged |= merged_buffers(states, rules, weights)
    return merged


def _merge_entry(name: str, ranks: Sequence[SavedSection]) -> Any:
    first = ranks[0].entries[name]
    if name in ranks[0].section.rules or not is_inexact(first):
        return first
    if not _are_alike(name, ranks):
        raise CheckpointError(f"the workers have saved different models: {name} differs")
    by_worker: dict[int, Array] = {}
    for rank in ranks:
        array = rank.entries[name]
        other = by_worker.setdefault(rank.worker, array)
        if other is not array and checksum(other) != checksum(array):
            raise CheckpointError(f"the ranks of a worker each have their own {name}; {IN_PROGRAM}")
    _require_one_group([name], ranks)
    weights = flush_weights([rank.section.weight_of(name) for rank in ranks])
    return weighted_mean([rank.entries[name] for rank in ranks], weights)


def _put_together(name: str, ranks: Sequence[SavedSection]) -> Array:
    by_start: dict[tuple[int, ...], list[SavedSection]] = defaultdict(list)
    shape: list[int] = []
    for rank in ranks:
        if (block := rank.section.shards[name]) is None:
            raise CheckpointError(f"{name} is sharded in two ways at once; {IN_PROGRAM}")
        shape, start = block
        if rank.entries[name].size:
            by_start[tuple(start)].append(rank)
    whole = np.empty(shape, ranks[0].entries[name].dtype)
    count = 0
    for starts, own in by_start.items():
        shard = _merge_entry(name, own)
        whole[*(slice(at, at + extent) for at, extent in zip(starts, shard.shape, strict=True))] = (
            shard
        )
        count += shard.size
    if count != whole.size:
        raise CheckpointError(f"some shards of {name} are missing: copy all ranks' files together")
    return whole


def _are_alike(name: str, ranks: Sequence[SavedSection]) -> bool:
    values = [rank.entries[name] for rank in ranks]
    if not all(isinstance(value, np.ndarray) for value in values):
        return False
    return len({(value.shape, value.dtype) for value in values}) == 1


def _require_one_group(names: Sequence[str], ranks: Sequence[SavedSection]) -> None:
    """Raises CheckpointError if groups that never meet have different values."""
    size = ranks[0].section.workers
    workers = len({rank.worker for rank in ranks})
    if size is None or size >= workers:
        return
    for name in names:
        if len({checksum(rank.entries[name]) for rank in ranks}) > 1:
            raise CheckpointError(
                f"{ranks[0].section.at[0]!r} is trained by groups of {size} of the {workers} "
                "workers, and their mean is no model: give each group's Checkpoints its own "
                "folder and comm=, or choose another --part"
            )
