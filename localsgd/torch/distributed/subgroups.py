"""torch's groups for the levels of a hierarchy, which a program may read and use."""

from __future__ import annotations

from collections.abc import Sequence
from itertools import count
from typing import Any, cast
from weakref import WeakValueDictionary

import torch.distributed as dist

from localsgd.comm import Communicator

# This rank's groups for each division of the ranks. torch keeps a group's threads and sockets until
# it is destroyed, so later hierarchies reuse these.
_TORCH_GROUPS: WeakValueDictionary[object, dist.ProcessGroup] = WeakValueDictionary()
# The averager that has each of them. Two never share one, since a program may destroy it.
_OWNERS: WeakValueDictionary[tuple[object, int], Any] = WeakValueDictionary()


def torch_subgroup(
    owner: object, comm: Communicator, blocks: Sequence[Sequence[int]]
) -> dist.ProcessGroup:
    """The group of torch for the block that has this rank. Collective."""
    label = "the groups of a hierarchy"
    division = tuple(map(tuple, blocks))
    # Ranks may free an averager at different times.
    in_use = [index for other, index in [*_OWNERS] if other == division]
    taken = {index for of_rank in comm.collect(in_use, label=label) for index in of_rank}
    key = division, next(index for index in count() if index not in taken)
    _OWNERS[key] = owner
    exists = _TORCH_GROUPS.get(key) in dist.distributed_c10d._world.pg_map
    if not all(comm.collect(exists, label=label)):
        for ranks in blocks:
            group = dist.new_group([*ranks])
            if comm.rank in ranks:
                _TORCH_GROUPS[key] = cast("dist.ProcessGroup", group)
    return _TORCH_GROUPS[key]
