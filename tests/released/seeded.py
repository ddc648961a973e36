"""Prints a digest of the weights of small trainings that make only documented calls, as JSON.

    PYTHONPATH=tests .venv-frameworks/bin/python -m released.seeded

They are the trainings of the stored samples, which have every method, and programs of the core
that are drawn from seeds, which have larger arrays and enough rounds to be planned.
"""

import hashlib
import json
import sys
import tempfile
from functools import partial
from random import Random

import ml_dtypes
import numpy as np
import torch

import localsgd
import localsgd.torch
from localsgd import Arena, Guard, codecs, every, optim, outer
from released import torch_trainings, trainings

STEPS = 13
SEEDS = range(48)
# Some of the stored trainings need three workers.
HOSTS_OF_THREE = ["1+1+1", "2+1"]
HOSTS = ["2", "2+2", "3+1", "1+1"]

SHAPES = [
    [(5,)],
    [(2, 3, 2), (), (0,), (1,)],
    [(number + 1, 2) for number in range(13)],
    [(64, 130), (33,), (2050,)],
    [(600, 513), (7,), (70001,)],
]
DTYPES = [[np.float32], [np.float64], [np.float16, np.float32, ml_dtypes.bfloat16]]
AVERAGERS = [
    partial(localsgd.PeriodicModelAverager, 3),
    partial(localsgd.HierarchicalModelAverager, {2: "host", 4: "world"}),
    partial(localsgd.ModelAverager, every(2)),
]
OPTIONS = [
    dict,
    lambda: {"outer": outer.SGD(0.7, momentum=0.5, nesterov=True)},
    lambda: {"outer": outer.HeLoCo()},
    lambda: {"compress": codecs.Int8()},
    lambda: {"guard": Guard("leave out")},
]
TORCH_METHODS = {
    "post-local SGD": lambda inner, model, comm: localsgd.torch.PostLocalSGDOptimizer(
        inner, localsgd.torch.PeriodicModelAverager(3, 0, comm)
    ),
    "DiLoCo with a warm-up": lambda inner, model, comm: localsgd.torch.DiLoCo(
        inner, 3, model=model, warmup_steps=2, process_group=comm
    ),
    "AutoSGD in 4 bits": lambda inner, model, comm: localsgd.torch.AutoSGD(
        inner, model=model, comm=comm, settings={0: {"bits": 4}}
    ),
    "AutoSGD in local steps": lambda inner, model, comm: localsgd.torch.AutoSGD(
        inner, model=model, comm=comm, settings={2: {"period": 4, "bits": 2, "delay": 1}}
    ),
}


class Descent:
    """A program's own optimizer of plain arrays."""

    def __init__(self, arrays, targets):
        self.param_groups = [{"params": arrays, "lr": 0.125}]
        self.targets = targets

    def step(self):
        for array in self.param_groups[0]["params"].values():
            array -= array.dtype.type(0.125) * (array - array.dtype.type(self.targets.random()))

    def state_dict(self):
        return {}

    def load_state_dict(self, state):
        pass

    def reset_state(self):
        pass


def train_stored(comm, begin, name):
    worker = begin(name, comm)
    worker.take_steps(range(1, STEPS + 1))
    before = [array.copy() for array in worker.values().values()]
    worker.training.flush()
    return [*before, *worker.values().values()]


def train_drawn(comm, seed):
    choose = Random(seed).choice
    targets = Random(comm.rank)
    dtypes = choose(DTYPES)
    arrays = {}
    for index, shape in enumerate(choose(SHAPES)):
        values = np.random.default_rng(index).random(shape)
        arrays[f"{'wbs'[index % 3]}{index}"] = values.astype(dtypes[index % len(dtypes)])
    averager = choose(AVERAGERS)(comm=comm, **choose(OPTIONS)())
    caller = choose(["averager", "own optimizer", "SGD", "Adam"])
    records_samples = choose([False, True])
    arenas = []
    if caller in ("SGD", "Adam"):
        for dtype in dict.fromkeys(array.dtype for array in arrays.values()):
            arenas.append(Arena({k: v for k, v in arrays.items() if v.dtype == dtype}, comm))
        inner = getattr(optim, caller)(arenas, lr=0.125)
    else:
        inner = Descent(arrays, targets)
    if caller == "averager":
        averager.begin(arrays)
    else:
        inner = localsgd.PostLocalSGDOptimizer(inner, averager)
    for step in range(STEPS + 1):
        if records_samples:
            averager.record_samples(1 + (comm.rank + step) % 4)
        for arena in arenas:
            arena.grad.flat[:] = arena.flat - targets.random()
        inner.step()
        if caller == "averager":
            averager.average_parameters(arrays)
    return [arena.flat for arena in arenas] or list(arrays.values())


def train_network(comm, name):
    """A network with BatchNorm and AdamW; threads share torch's global generator."""
    layers = [torch.nn.Linear(8, 64), torch.nn.BatchNorm1d(64), torch.nn.Linear(64, 2)]
    model = torch.nn.Sequential(*layers)
    start = torch.Generator().manual_seed(0)
    for param in model.parameters():
        torch.nn.init.normal_(param, generator=start)
    training = TORCH_METHODS[name](torch.optim.AdamW(model.parameters(), 0.01), model, comm)
    data = torch.Generator().manual_seed(1 + comm.rank)
    for _ in range(STEPS + 1):
        training.zero_grad()
        model(torch.randn(4, 8, generator=data)).square().mean().backward()
        training.step()
    return [param.detach().numpy() for param in model.parameters()]


def train_shared(comm):
    """One merge, at the end: the step in which an earlier one arrives depends on the clock."""
    params = Arena({"w": np.zeros(23, np.float32)}, comm)
    with tempfile.TemporaryDirectory() as folder:
        inner = optim.SGD(params, lr=0.1)
        with localsgd.SharedDiLoCo(inner, comm.collect(folder)[0], 100) as training:
            for indices in training.batches(40, 2, shuffle=False):
                params.grad.flat[indices % 23] -= 1 + params.flat[indices % 23]
                training.step()
        comm.barrier()
    return [params.flat]


def digest_of(hosts, train, *arguments):
    def work(comm):
        return b"".join(array.tobytes() for array in train(comm, *arguments))

    ranks = sum(map(int, hosts.split("+")))
    return hashlib.sha256(b"".join(localsgd.run_threads(ranks, work, hosts=hosts))).hexdigest()


def main():
    torch.set_num_threads(1)
    digests = {"SharedDiLoCo": digest_of("2", train_shared)}
    for hosts in HOSTS_OF_THREE:
        for name in trainings.NAMES:
            digests[f"numpy, {name}, {hosts}"] = digest_of(
                hosts, train_stored, trainings.begin, name
            )
        for name in torch_trainings.NAMES:
            begin = torch_trainings.TorchWorker
            digests[f"torch, {name}, {hosts}"] = digest_of(hosts, train_stored, begin, name)
    for hosts in HOSTS:
        for name in TORCH_METHODS:
            digests[f"network, {name}, {hosts}"] = digest_of(hosts, train_network, name)
    for seed in SEEDS:
        hosts = HOSTS[seed % len(HOSTS)]
        digests[f"seed {seed}, {hosts}"] = digest_of(hosts, train_drawn, seed)
    json.dump({"library": localsgd.__file__, "digests": digests}, sys.stdout, indent=0)


if __name__ == "__main__":
    main()
