import numpy as np

from localsgd import Arena, LocalSGD, optim, world

comm = world()
params = Arena({"w": np.zeros(4)}, comm)
training = LocalSGD(optim.SGD(params, lr=0.1), period=4)
with training.uneven():
    for _ in range(5 + 3 * comm.rank):
        params.grad["w"] += params["w"] - comm.rank
        training.step()
assert len(set(comm.collect(params["w"][0].item()))) == 1
