"""Train two models on halves of the ranks, and call mpi4py between the same ranks.

Run it with ``localsgd run -n 4 examples/own_mpi_calls.py``.
"""

import numpy as np

from localsgd import Arena, LocalSGD, optim, world

everyone = world()  # before mpi4py is imported, so that MPI starts with the settings of localsgd

from mpi4py import MPI  # noqa: E402

fold = everyone.rank % 2
comm = everyone.split(fold)  # for localsgd
own = MPI.COMM_WORLD.Split(fold)  # the same ranks, for your calls

params = Arena({"w": np.zeros(1)}, comm)
training = LocalSGD(optim.SGD(params, lr=0.5), period=4)
for _ in range(20):
    params.grad["w"] += params["w"] - 10 * fold
    training.step()
assert own.allgather(round(params["w"].item())) == [10 * fold] * comm.size
