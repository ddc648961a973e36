import numpy as np

from localsgd import Arena, Buffers, GradientStage, Guard, LocalSGD, ShardSampler, Variance
from localsgd import every, lr, optim, world

comm = world()
random = np.random.default_rng(0)
inputs = random.normal(size=(1_000, 4))
targets = inputs @ [1.0, -2.0, 0.5, 3.0]
params = Arena({"w": np.zeros(4)}, comm)

sampler = ShardSampler(len(inputs), batch_size=64 // comm.size, seed=0, comm=comm)

stage = GradientStage("none", comm, max_norm=5.0)

statistics = Buffers(
    {"mean": np.zeros(4), "var": np.ones(4), "batches": np.array(0)},
    rules={"var": Variance(mean="mean")},
    comm=comm,
)

training = LocalSGD(
    optim.SGD(params, lr=0.1, momentum=0.5),
    period=16,
    warmup_steps=32,
    gradients=stage,
    buffers=statistics,
    state="mean",
    rate=lr.chain([lr.linear(16, 0.1), lr.cosine(144)], starts=[16]),
)
while training.steps < 160:
    for batch in sampler:
        x, error = inputs[batch], inputs[batch] @ params["w"] - targets[batch]
        params.grad["w"] += x.T @ error / len(batch)
        statistics["mean"] += 0.1 * (x.mean(axis=0) - statistics["mean"])
        statistics["var"] += 0.1 * (x.var(axis=0) - statistics["var"])
        statistics["batches"] += 1
        training.step()

assert np.allclose(training.mean()["w"], [1.0, -2.0, 0.5, 3.0], atol=1e-2)
training.flush()

batches = [1, 2, 5, 13][comm.rank % 4]
uneven = LocalSGD(optim.SGD(params, lr=0.01), period=4)
with uneven.uneven():
    for _ in range(batches):
        batch = random.choice(1_000, size=16)
        params.grad["w"] += inputs[batch].T @ (inputs[batch] @ params["w"] - targets[batch]) / 16
        uneven.step()

guarded = LocalSGD(optim.SGD(params, lr=0.1), 4, guard=Guard("leave out", verify=every(64)))

from localsgd import DiLoCo, Workers, run_threads

x, y = inputs, np.stack([targets, -targets], axis=1)


def train_in_parts(comm):
    workers = Workers.of(2, comm)
    half = Arena({"w": np.zeros((2, 2))}, workers)  # of the 4 rows
    training = DiLoCo(optim.SGD(half, lr=0.1), 8)
    rows = slice(2 * workers.part, 2 * workers.part + 2)
    for step in range(200):
        batch = np.random.default_rng([workers.rank, step]).choice(1_000, size=16)
        outputs = x[batch, rows] @ half["w"]
        workers.inside.allreduce(outputs.reshape(-1), "sum")  # over the ranks of this worker
        half.grad["w"] += x[batch, rows].T @ (outputs - y[batch]) / 16
        training.step()
    training.flush()
    return half["w"]


parts = run_threads(4, train_in_parts)
assert np.allclose(np.concatenate(parts[:2])[:, 0], [1.0, -2.0, 0.5, 3.0], atol=1e-2)
