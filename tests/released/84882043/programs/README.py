import numpy as np
from mpi4py import MPI

from localsgd import PeriodicModelAverager

comm = MPI.COMM_WORLD
w = np.zeros(3)
averager = PeriodicModelAverager(period=16, comm=comm)
for x in np.random.default_rng(comm.rank).normal(size=(100, 32, 3)):  # this worker's batches
    w -= 0.1 * x.T @ (x @ w - x @ [1.0, 2.0, 3.0]) / len(x)
    averager.average_parameters([w])  # communicates after steps 1, 17, 33, …
averager.flush([w])  # now all workers have the same model
assert averager.state_dict()["step"] == 100  # save this dict to resume the schedule
print(w.round(2))  # [1. 2. 3.]
