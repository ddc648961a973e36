import numpy as np
from mpi4py import MPI
from sklearn.datasets import load_digits

from localsgd import PeriodicModelAverager

comm = MPI.COMM_WORLD
images, labels = load_digits(return_X_y=True)
images /= 16
shard = np.arange(comm.rank, 1500, comm.size)  # the remaining images are the test set
rng = np.random.default_rng(0)  # the same initial weights on all ranks
w1, b1 = rng.normal(0, 0.1, (64, 32)), np.zeros(32)
w2, b2 = rng.normal(0, 0.1, (32, 10)), np.zeros(10)

averager = PeriodicModelAverager(period=16, comm=comm)  # <- new
for batch in rng.choice(shard, (1000, 32)):
    hidden = np.tanh(images[batch] @ w1 + b1)
    scores = np.exp(hidden @ w2 + b2)
    d_scores = scores / scores.sum(1, keepdims=True) - np.eye(10)[labels[batch]]
    d_hidden = d_scores @ w2.T * (1 - hidden**2)
    w2 -= 0.01 * hidden.T @ d_scores
    b2 -= 0.01 * d_scores.sum(0)
    w1 -= 0.01 * images[batch].T @ d_hidden
    b1 -= 0.01 * d_hidden.sum(0)
    averager.average_parameters([w1, b1, w2, b2])  # <- new

averager.flush([w1, b1, w2, b2])  # one last average, so that all ranks have the same model
predicted = (np.tanh(images[1500:] @ w1 + b1) @ w2 + b2).argmax(1)
print(f"test accuracy: {np.mean(predicted == labels[1500:]):.2f}")

from localsgd import Checkpoints, HierarchicalModelAverager, average_parameters, every

params = {"w": np.zeros(3)}
averager = HierarchicalModelAverager({4: "host", 16: "world"}, warmup_steps=32, comm=comm)
parts = {"params": params, "averager": averager}
with Checkpoints("digits-run", parts, comm, when=every(30)) as saves:
    saves.load()  # does nothing in the first job
    while averager.step < 100:
        grads = {"w": params["w"] - comm.rank}  # your gradients
        if averager.step < averager.warmup_steps:
            average_parameters(grads, comm)
        params["w"] = params["w"] - 0.1 * grads["w"]
        averager.record_samples(len(shard))
        averager.average_parameters(params)
        saves.after(averager.step)

from localsgd import codecs, outer

w, b = np.zeros(3), np.zeros(1)
nesterov = outer.SGD(lr=0.7, momentum=0.9, nesterov=True)
averager = PeriodicModelAverager(16, comm=comm, outer=nesterov, compress=codecs.Int8())
averager.begin([w, b])
for _ in range(100):
    w -= 0.1 * (w - comm.rank)  # your local step
    b -= 0.1 * (b - comm.rank)
    averager.average_parameters([w, b])

averager.flush([w, b])
averager.reset()
averager.begin([w])

from localsgd import PostLocalSGDOptimizer


class SignSGD:
    def __init__(self, params, lr):
        self.param_groups = [{"params": params, "lr": lr}]

    def step(self, grads):
        (group,) = self.param_groups
        for param, grad in zip(group["params"], grads, strict=True):
            param -= group["lr"] * np.sign(grad)


w = np.zeros(3)
optimizer = PostLocalSGDOptimizer(SignSGD([w], lr=0.1), PeriodicModelAverager(4, comm=comm))
for _ in range(20):
    optimizer.step([w - comm.rank])  # your step() gets these arguments
assert optimizer.state_dict() == {"step": 20}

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

from localsgd import GradientStage, PeriodicModelAverager, PostLocalSGDOptimizer


def build():
    params = Arena({"w": np.zeros(3)})
    inner = optim.SGD(params, lr=0.1, momentum=0.5)
    averager = PeriodicModelAverager(4, warmup_steps=10)
    return params, PostLocalSGDOptimizer(inner, averager, gradients=GradientStage())


params, optimizer = build()
for _ in range(20):
    params.grad["w"] += params["w"] - comm.rank
    optimizer.step()

state = optimizer.state_dict()
assert state["step"] == 20
np.savez(f"state-{comm.rank}.npz", **state)
np.savez(f"params-{comm.rank}.npz", **params)

params, optimizer = build()  # in the next job
for name, values in np.load(f"params-{comm.rank}.npz").items():
    params[name] = values
optimizer.load_state_dict(np.load(f"state-{comm.rank}.npz", allow_pickle=True))
assert optimizer.steps == 20

fold = comm.split(comm.rank % 2)
weights = Arena({"w": np.zeros(3)}, fold)
averager = PeriodicModelAverager(4, comm=fold)

import numpy as np
import pytest

from localsgd import Arena, PeriodicModelAverager, world


@pytest.mark.mpi
def test_the_first_step_averages():
    params = Arena({"w": np.full(1, float(world().rank))}, start="keep")
    PeriodicModelAverager(4).average_parameters(params)
    assert params["w"] == (world().size - 1) / 2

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

from localsgd import ModelAverager, Participation, every, when


def largest_spread(comm, period, participation=None):
    x = np.zeros(1)
    averager = ModelAverager(every(period), comm, participation=participation)
    spreads = []
    for _ in range(64):
        x -= 0.05 * (x - comm.rank)
        spreads.append(averager.spread_of(x))
        averager.average_parameters(x)
    return max(spreads)


for period in (1, 4, 16, 64):
    print(f"period {period}: spread {run_threads(8, largest_spread, period)[0]:.2f}")

for seed in range(3):
    print(run_threads(8, largest_spread, 16, Participation(count=2, seed=seed))[0])

def growing(comm):
    x = np.zeros(1)
    averager = ModelAverager(every(2), comm)
    rounds = []
    for step in range(1, 21):
        if averager.average_parameters(x):
            rounds.append(step)
            averager.schedule = every(averager.period + 1, after=step)
    return rounds


assert run_threads(2, growing)[0] == [2, 5, 9, 14, 20]

def hierarchy(comm):
    x = np.full(1, float(comm.rank))
    pair = comm.split(comm.rank // 2)
    of_pair = ModelAverager(when(lambda step: step % 4 == 0 and step % 12 != 0), pair)
    of_all = ModelAverager(every(12), comm)
    values = {}
    for step in range(1, 13):
        if any([of_pair.average_parameters(x), of_all.average_parameters(x)]):  # both count it
            values[step] = x.item()
    return values


assert run_threads(4, hierarchy)[0] == {4: 0.5, 8: 0.5, 12: 1.5}
