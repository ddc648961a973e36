import numpy as np

from localsgd import Arena, DecoupledDiLoCo, Quorum, optim, world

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

import tempfile

from localsgd import Checkpoints, every

training = DecoupledDiLoCo(optim.SGD(params, lr=0.02), period=8, fragments=2)
folder = comm.collect(tempfile.mkdtemp())[0]
saves = Checkpoints(folder, {"params": params, "training": training}, comm, when=every(20))
for step in range(saves.load() or 0, 50 + 10 * comm.rank):
    params.grad.flat[:] = params.flat - truth
    training.step()
    saves.after(step + 1)
training.flush()
saves.close()

import math

from localsgd import lr

budget = 12_800
params = Arena({"a": np.zeros(12), "b": np.zeros(8)}, comm)


def cosine(_):  # the step, which does not measure progress here
    return (1 + math.cos(math.pi * min(1.0, training.merged_samples / budget))) / 2


training = DecoupledDiLoCo(optim.SGD(params, lr=0.02), 8, 2, rate=lr.from_function(cosine))
while training.merged_samples < budget:
    inputs = random.normal(size=(16, 20))
    params.grad.flat[:] += inputs.T @ (inputs @ (params.flat - truth)) / 16
    training.record_samples(16)
    training.step()
training.flush()

def run(**folder):
    params = Arena({"a": np.zeros(12), "b": np.zeros(8)}, comm)
    training = DecoupledDiLoCo(optim.SGD(params, lr=0.02), 8, 2, quorum=Quorum(1), **folder)
    for step in range(40):
        params.grad.flat[:] = params.flat - np.sin(step + comm.rank)
        training.step()
    training.flush()
    return params.flat.tolist()


folder = comm.collect(tempfile.mkdtemp())[0]
assert run(log=folder) == run(replay=folder)
