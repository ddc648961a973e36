import numpy as np
from localsgd import Arena, DiLoCo, ShardSampler, optim, run_threads

targets = np.random.default_rng(0).normal(size=(1000, 3))


def train(comm):
    rank = comm.rank
    params = Arena({"w": np.zeros(3)}, comm)
    training = DiLoCo(optim.SGD(params, lr=0.1), 4, fault_tolerant=True)
    sampler = ShardSampler(1000, 20, seed=0, comm=comm)
    for batch in sampler:
        if (rank, training.steps) == (2, 5):
            raise MemoryError("this worker is lost")
        params.grad["w"] += params["w"] - targets[batch].mean(axis=0)
        training.step()
    training.flush()
    return training.survival.lost, comm.size


assert run_threads(4, train, fault_tolerant=True) == [(1, 3)] * 3
