import numpy as np

from localsgd import Arena, HierarchicalModelAverager, PostLocalSGDOptimizer, optim, world

comm = world()
params = Arena({"w": np.zeros(3)}, comm)
averager = HierarchicalModelAverager({4: "host", 16: "world"})
optimizer = PostLocalSGDOptimizer(optim.SGD(params, lr=0.1), averager)
for x in np.random.default_rng(comm.rank).normal(size=(100, 32, 3)):  # this worker's batches
    params.grad["w"] += x.T @ (x @ params["w"] - x @ [1.0, 2.0, 3.0]) / len(x)
    optimizer.step()
optimizer.flush()  # now all workers have the same model
print(params["w"].round(2))  # [1. 2. 3.]
