"""A sweep over three periods and three seeds, from which ``localsgd report`` chooses a period.

    localsgd run -n 2 examples/period_sweep.py
    localsgd report runs --target 0.1 --network 100Mbit/s,10ms

The network of ``digits.py`` learns handwritten digits. Each worker has only some of the ten
classes, so a long period needs more steps. Runs log to folders such as ``runs/period-8/seed-2``.
"""

import argparse
from pathlib import Path

import numpy as np
from digits import GLOBAL_BATCH, add_gradient, forward, read_digits, start_values

from localsgd import Arena, LocalSGD, Telemetry, optim, world

PERIODS = (1, 8, 64)
SEEDS = (1, 2, 3)
# A multiple of each period, so that the workers validate their common model after a round.
VALIDATION_STEPS = 64


def validation_loss(params, digits):
    _, probabilities = forward(params, digits.images)
    return -np.log(probabilities[np.arange(len(digits.labels)), digits.labels]).mean()


def train(folder, period, seed, steps):
    comm = world()
    digits, validation = read_digits()
    shard = np.array_split(np.argsort(digits.labels, kind="stable"), comm.size)[comm.rank]
    random = np.random.default_rng([seed, comm.rank])
    params = Arena(start_values(seed), comm)
    training = LocalSGD(optim.SGD(params, lr=0.1), period)
    with Telemetry(folder, training, total_steps=steps) as telemetry:
        for step in range(1, steps + 1):
            add_gradient(params, digits.take(random.choice(shard, GLOBAL_BATCH // comm.size)))
            training.step()
            if step % VALIDATION_STEPS == 0:
                telemetry.log(val_loss=validation_loss(params, validation))


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description="A sweep over periods and seeds.")
    parser.add_argument("--folder", type=Path, default=Path("runs"))
    parser.add_argument("--steps", type=int, default=2048)
    arguments = parser.parse_args()
    for seed in SEEDS:
        for period in PERIODS:
            folder = arguments.folder / f"period-{period}" / f"seed-{seed}"
            train(folder, period, seed, arguments.steps)
