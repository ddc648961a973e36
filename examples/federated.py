"""Federated averaging with more clients than ranks: 100 clients, sampling and FedProx.

    localsgd run -n 4 examples/federated.py

Each client has other digits, by a Dirichlet split. In a round, each rank trains some of the sampled
clients in turn, and the averager combines the ranks, weighted by their clients' samples.

Sources: McMahan et al., FedAvg (arXiv 1602.05629); Li et al., FedProx (arXiv 1812.06127); the split
of Hsu et al. (arXiv 1909.06335).
"""

import numpy as np
from sklearn.datasets import load_digits

from localsgd import ModelAverager, every, world

CLIENTS = 100
CLIENTS_PER_ROUND = 10
LOCAL_STEPS = 10
LR = 0.5
# A smaller concentration gives each client fewer kinds of digits.
CONCENTRATION = 0.3
# FedProx's mu, which pulls a client toward the common model; 0 is FedAvg.
PROXIMITY = 0.1


def load():
    """The inputs and labels of each client, and those for testing."""
    pixels, labels = load_digits(return_X_y=True)
    inputs = np.hstack([pixels / 16, np.ones((len(pixels), 1))])
    random = np.random.default_rng(0)
    owners = np.empty(1500, int)
    for digit in range(10):
        rows = np.flatnonzero(labels[:1500] == digit)
        shares = random.dirichlet([CONCENTRATION] * CLIENTS)
        owners[rows] = random.choice(CLIENTS, len(rows), p=shares)
    rows_of = [np.flatnonzero(owners == client) for client in range(CLIENTS)]
    return [(inputs[rows], labels[rows]) for rows in rows_of], (inputs[1500:], labels[1500:])


def sampled(clients, round_number):
    """The clients of a round; all ranks draw the same ones."""
    with_data = [client for client in clients if len(client[1])]
    random = np.random.default_rng(round_number)
    return [with_data[i] for i in random.choice(len(with_data), CLIENTS_PER_ROUND, replace=False)]


def train_client(common, inputs, labels):
    """The weights of softmax regression after a client's local steps."""
    weights = common.copy()
    for _ in range(LOCAL_STEPS):
        scores = inputs @ weights
        errors = np.exp(scores - scores.max(axis=1, keepdims=True))
        errors /= errors.sum(axis=1, keepdims=True)
        errors[np.arange(len(labels)), labels] -= 1
        weights -= LR * (inputs.T @ errors / len(labels) + PROXIMITY * (weights - common))
    return weights


def train(comm, clients, rounds):
    weights = np.zeros((65, 10))
    averager = ModelAverager(every(1), comm)
    for round_number in range(rounds):
        own = sampled(clients, round_number)[comm.rank :: comm.size]
        samples = [len(labels) for _, labels in own]
        if own:
            models = [train_client(weights, *client) for client in own]
            weights = np.average(models, axis=0, weights=samples)
        averager.record_samples(sum(samples))  # a rank without clients has the weight 0
        averager.average_parameters(weights)
    return weights


if __name__ == "__main__":
    clients, (inputs, labels) = load()
    weights = train(world(), clients, rounds=50)
    if world().rank == 0:
        print(f"test accuracy {((inputs @ weights).argmax(axis=1) == labels).mean():.1%}")
