import numpy as np

from localsgd import Arena, Checkpoints, LocalSGD, ShardSampler, every, optim, world

comm = world()
data = np.random.default_rng(0).normal(size=(1_000, 3))
params = Arena({"w": np.zeros(3)}, comm)
training = LocalSGD(optim.SGD(params, lr=0.1), period=16)
sampler = ShardSampler(len(data), 8, seed=0, comm=comm)

parts = {"params": params, "training": training, "sampler": sampler}
saves = Checkpoints("checkpoints", parts, comm, when=every(100))
saves.load()  # restores all parts and returns the step, or None if there is no checkpoint
while training.steps < 300:
    for batch in sampler:
        params.grad["w"] += params["w"] - data[batch].mean(axis=0)
        training.step()
        saves.after(training.steps)  # copies the state and writes it in the background
saves.close()

evaluated = Arena({"w": np.zeros(3)}, comm)
model = Checkpoints("checkpoints", {"params": evaluated}, comm, when=every(100))
assert model.load(parts=["params"]) == 300

from collections import deque
from concurrent.futures import ThreadPoolExecutor


def read_ahead(sampler, read, count=4):
    """Yield what `read` returns for each batch, and the sampler's state at that batch."""
    with ThreadPoolExecutor(1) as pool:
        reading = deque()
        for batch in sampler:
            reading.append((pool.submit(read, batch), sampler.state_dict()))
            if len(reading) > count:
                result, state = reading.popleft()
                yield result.result(), state
        for result, state in reading:
            yield result.result(), state


position = sampler.state_dict()  # save this dict as a part, instead of the sampler
for rows, state in read_ahead(sampler, data.__getitem__):
    position.update(state)  # after the training step
