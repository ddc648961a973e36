"""A small job for tests of launchers: prints how many workers learned what, and on which hosts."""

import numpy as np

from localsgd import Arena, LocalSGD, optim, world

comm = world()
data = np.random.default_rng(comm.rank)
params = Arena({"w": np.zeros(3)}, comm)
training = LocalSGD(optim.SGD(params, lr=0.1), period=16)
for _ in range(64):
    x = data.normal(size=(32, 3))
    params.grad["w"] += x.T @ (x @ params["w"] - x @ [1.0, 2.0, 3.0]) / len(x)
    training.step()
if comm.rank == 0:
    print(f"{comm.size} workers on hosts {comm.topology}: {params['w'].round(2)}")
