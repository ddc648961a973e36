import numpy as np

from localsgd import world

comm = world()  # all workers of this job; without a launcher, a group of one
print(comm.local_rank)  # this worker's number on its host
pair = comm.split(comm.rank // 2)  # a smaller group with the same methods
assert comm.local_rank <= comm.rank and pair.size <= 2

from localsgd import Arena

params = Arena({"w": np.ones((2, 3)), "b": np.zeros(3)}, comm)  # all get the values of rank 0
assert params.flat.shape == (9,) and np.shares_memory(params["w"], params.flat)
assert params.grad["w"].shape == (2, 3)

from localsgd import every, when

schedule = every(16, synchronous_steps=3)
assert [step for step in range(1, 52) if schedule.due(step)] == [1, 2, 3, 19, 35, 51]
doubling = when(lambda step: step & (step - 1) == 0)
assert [step for step in range(1, 20) if doubling.due(step)] == [1, 2, 4, 8, 16]

from localsgd import ModelAverager, PostLocalSGDOptimizer, optim


class Projected(ModelAverager):
    """Projected local SGD: clips the mean to [-1, 1]."""

    def update_of(self, index, arena):
        def update(part, mean):  # mean: the averaged elements arena.flat[part]
            np.clip(mean, -1.0, 1.0, out=mean)

        return update


averager = Projected(every(16), comm)
training = PostLocalSGDOptimizer(optim.SGD(params, lr=0.1), averager)
for step in range(64):
    params.grad["b"] += params["b"] - (comm.rank + 2.0)  # each worker has a different optimum
    training.step()  # a local step, then a round if one is due
assert averager.rounds == 4 and (params["b"] == 1.0).all()
