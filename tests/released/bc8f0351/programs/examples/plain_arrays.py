"""Train on plain numpy arrays, with a warm-up, a hierarchy, unequal shards and checkpoints.

Run it with ``mpirun -n 4 python examples/plain_arrays.py``. If you kill it and run it again, it
resumes from the folder ``checkpoints``, and ends with the same weights, bit for bit.
"""

import numpy as np
from mpi4py import MPI
from sklearn.datasets import load_digits

from localsgd import Checkpoints, HierarchicalModelAverager, average_parameters, every

STEPS = 600
WARMUP_STEPS = 32
TRAIN_IMAGES = 1500  # the remaining images are the test set
LR = 0.3


def forward(params, images):
    hidden = np.tanh(images @ params["w1"] + params["b1"])
    scores = np.exp(hidden @ params["w2"] + params["b2"])
    return hidden, scores / scores.sum(1, keepdims=True)


def gradients(params, images, labels):
    hidden, probabilities = forward(params, images)
    d_scores = (probabilities - np.eye(10)[labels]) / len(labels)
    d_hidden = d_scores @ params["w2"].T * (1 - hidden**2)
    return {
        "w1": images.T @ d_hidden,
        "b1": d_hidden.sum(0),
        "w2": hidden.T @ d_scores,
        "b2": d_scores.sum(0),
    }


comm = MPI.COMM_WORLD
images, labels = load_digits(return_X_y=True)
images /= 16
# Rank 0 has twice as many images as each other rank.
owners = np.arange(TRAIN_IMAGES) % (comm.size + 1) % comm.size
shard = np.flatnonzero(owners == comm.rank)
batches = np.random.default_rng([1, comm.rank])

rng = np.random.default_rng(0)  # the same initial weights on all ranks
params = {
    "w1": rng.normal(0, 0.1, (64, 32)),
    "b1": np.zeros(32),
    "w2": rng.normal(0, 0.1, (32, 10)),
    "b2": np.zeros(10),
}

averager = HierarchicalModelAverager({4: "host", 16: "world"}, WARMUP_STEPS, comm)
parts = {"params": params, "averager": averager, "batches": batches}
with Checkpoints("checkpoints", parts, comm, when=every(30)) as saves:
    if saves.load() and comm.rank == 0:
        print(f"resuming after step {averager.step}")
    while averager.step < STEPS:
        batch = batches.choice(shard, 32)
        grads = gradients(params, images[batch], labels[batch])
        if averager.step < WARMUP_STEPS:
            weight = comm.size * len(shard) / TRAIN_IMAGES
            grads = {name: weight * grad for name, grad in grads.items()}
            average_parameters(grads, comm)
        # The new arrays go into the dict that Checkpoints saves.
        params.update({name: params[name] - LR * grads[name] for name in params})
        averager.record_samples(len(shard))  # rounds weight each rank by the size of its shard
        averager.average_parameters(params)
        saves.after(averager.step)

averager.flush(params)
if comm.rank == 0:
    _, probabilities = forward(params, images[TRAIN_IMAGES:])
    print(f"test accuracy: {np.mean(probabilities.argmax(1) == labels[TRAIN_IMAGES:]):.2f}")
    np.savez("digits.npz", **params)
