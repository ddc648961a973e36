"""Gives the optimizers of numpy and JAX on all workers the state of the first."""

from __future__ import annotations

import numpy as np

from localsgd.comm import Communicator, same_part
from localsgd.store.tree import flattened, restored
from localsgd.training.parts import Stateful


def copy_first_optimizer(optim: Stateful, comm: Communicator, gives: bool) -> None:
    """Loads the state of the first worker that ``gives`` on all others. Collective."""
    comm = same_part(comm)
    givers = comm.collect(gives, label="the optimizer's state")
    root = givers.index(True) if any(givers) else 0
    tree, arrays = flattened(optim.state_dict()) if comm.rank == root else (None, {})
    forms = [[name, array.dtype.str, array.shape] for name, array in arrays.items()]
    tree, forms = comm.collect([tree, forms], label="the optimizer's state")[root]

    # One buffer, since each message takes a latency.
    packed = np.empty(1, [(name, dtype, tuple(shape)) for name, dtype, shape in forms])
    for name, array in arrays.items():
        packed[name] = array
    if packed.nbytes:
        comm.broadcast(packed.view(np.uint8), root)
    if comm.rank != root:
        optim.load_state_dict(restored(tree, {name: packed[name][0, ...] for name, *_ in forms}))
