"""Learn three weights on several workers, which average them every 16 steps."""

import numpy as np

from localsgd import Arena, LocalSGD, optim, world

comm = world()  # all workers of this job
data = np.random.default_rng(comm.rank)  # each worker draws different data
params = Arena({"w": np.zeros(3)}, comm)  # add your arrays here
training = LocalSGD(optim.SGD(params, lr=0.05), period=16)
for step in range(1, 129):
    x = data.normal(size=(32, 3))
    error = x @ params["w"] - x @ [1.0, 2.0, 3.0]  # the weights to learn
    params.grad["w"] += x.T @ error / len(x)
    training.step()  # one local step; every 16th step also averages
    if step % 32 == 0 and comm.rank == 0:
        loss = (error @ error) / (2 * len(x))
        print(f"step {step}: loss {loss:.6f}, weights {params['w'].round(2)}")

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
