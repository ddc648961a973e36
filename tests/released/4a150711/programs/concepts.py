import numpy as np

from localsgd import Arena, ModelAverager, PostLocalSGDOptimizer, every, optim, world


class Projected(ModelAverager):
    def update_of(self, index, arena):
        def update(part, mean):  # mean: the averaged elements arena.flat[part]
            np.clip(mean, -1.0, 1.0, out=mean)

        return update


comm = world()
params = Arena({"b": np.zeros(3)}, comm)
training = PostLocalSGDOptimizer(optim.SGD(params, lr=0.1), Projected(every(16), comm))
for step in range(64):
    params.grad["b"] += params["b"] - (comm.rank + 2.0)
    training.step()  # a local step, then a round if one is due
assert (params["b"] == 1.0).all()
