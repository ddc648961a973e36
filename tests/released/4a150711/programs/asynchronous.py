import numpy as np

from localsgd import Arena, DecoupledDiLoCo, optim, world

comm = world()
random = np.random.default_rng(comm.rank)
truth = np.arange(20.0)
params = Arena({"a": np.zeros(12), "b": np.zeros(8)}, comm)
training = DecoupledDiLoCo(
    optim.SGD(params, lr=0.02), period=8, fragments=2, outer_lr=1.0, outer_momentum=0.0
)
for _ in range(600 + 40 * comm.rank):  # workers may take different numbers of steps
    inputs = random.normal(size=(16, 20))
    targets = inputs @ truth + 0.1 * random.normal(size=16)
    params.grad.flat[:] += inputs.T @ (inputs @ params.flat - targets) / 16
    training.record_samples(16)
    training.step()
training.flush()
models = comm.collect(params.flat.tolist())
assert models == models[:1] * comm.size  # all workers have the same model
