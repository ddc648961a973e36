import numpy as np
from matplotlib import pyplot as plt

from localsgd import Arena, LocalSGD, optim, run_threads


def work(comm, period):
    params = Arena({"x": np.zeros(1)}, comm)
    training = LocalSGD(optim.SGD(params, lr=0.05), period)
    path = []
    for _ in range(64):
        params.grad["x"] += params["x"] - comm.rank
        training.step()
        path.append(params["x"].item())
    return path


plt.plot(np.transpose(run_threads(8, work, 16)))
plt.plot(run_threads(8, work, 1)[0], "k--")  # synchronous SGD
plt.show()
