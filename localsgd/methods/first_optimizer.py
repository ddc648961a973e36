"""Gives the optimizers of numpy and JAX on all workers the state of the first."""

from __future__ import annotations

from itertools import accumulate
from math import prod

import numpy as np

from localsgd.comm import Communicator, same_part
from localsgd.core.protocols import Stateful
from localsgd.store.tree import flattened, restored


def copy_first_optimizer(optim: Stateful, comm: Communicator, gives: bool) -> None:
    """Loads the state of the first worker that ``gives`` on all others. Collective."""
    comm = same_part(comm)
    givers = comm.collect(gives, label="the optimizer's state")
    root = givers.index(True) if any(givers) else 0
    tree, arrays = flattened(optim.state_dict()) if comm.rank == root else (None, {})
    forms = [[name, array.dtype.str, array.shape] for name, array in arrays.items()]
    tree, forms = comm.collect([tree, forms], label="the optimizer's state")[root]

    # One buffer, since each message takes a latency.
    sizes = [np.dtype(dtype).itemsize * prod(shape) for _, dtype, shape in forms]
    packed = np.empty(sum(sizes), np.uint8)
    views = {
        name: packed[end - size : end].view(dtype).reshape(shape)
        for (name, dtype, shape), size, end in zip(forms, sizes, accumulate(sizes), strict=True)
    }
    for name, array in arrays.items():
        views[name][...] = array
    if packed.size:
        comm.broadcast(packed, root)
    if comm.rank != root:
        optim.load_state_dict(restored(tree, views))
