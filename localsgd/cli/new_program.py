"""``localsgd new``: writes a short, complete program to start from."""

from __future__ import annotations

import sys
from importlib.machinery import PathFinder
from pathlib import Path

from localsgd.cli.messages import OneLineError

PROGRAM = '''\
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
'''

TORCH_PROGRAM = '''\
"""Train a classifier on several workers, validate after each epoch, and resume if stopped."""

import torch
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

from localsgd.torch import AutoSGD, Checkpoints, ShardSampler, every, local_device, world

EPOCHS = 4

# The processes of a DataLoader with num_workers import this file, too.
if __name__ == "__main__":
    comm, device = world(), local_device()

    # Put your data here. It is the same on all workers; the sampler divides it.
    inputs = torch.randn(9216, 16, generator=torch.Generator().manual_seed(0))
    labels = inputs[:, :4].argmax(dim=1)
    dataset = TensorDataset(inputs[1024:], labels[1024:])
    sampler = ShardSampler(len(dataset), batch_size=32)  # per worker
    loader = DataLoader(dataset, batch_sampler=sampler)

    model = nn.Sequential(nn.Linear(16, 64), nn.ReLU(), nn.Linear(64, 4)).to(device)
    optimizer = AutoSGD(torch.optim.AdamW(model.parameters(), lr=3e-3), model=model)

    parts = {"model": model, "optimizer": optimizer, "sampler": sampler}
    parts["dropout"] = torch.default_generator
    with optimizer, Checkpoints("checkpoints", parts, when=every(100)) as saves:
        saves.load()  # does nothing in the first run
        for epoch in range(sampler.epoch, EPOCHS):
            model.train()
            for x, y in loader:
                optimizer.zero_grad()
                nn.functional.cross_entropy(model(x.to(device)), y.to(device)).backward()
                optimizer.step()
                saves.after(optimizer.steps)
            optimizer.flush()  # now all workers have the same model
            if comm.rank == 0:
                model.eval()
                with torch.no_grad():
                    correct = model(inputs[:1024].to(device)).argmax(dim=1).cpu() == labels[:1024]
                print(f"epoch {epoch + 1}: accuracy {correct.float().mean():.1%}")
    if comm.rank == 0:
        torch.save(model.state_dict(), "model.pt")
'''


def write_first(name: str, program: str = PROGRAM) -> Path:
    """Writes a program to a new file, and adds ``.py`` to its name if that is missing.

    Raises:
        OneLineError: if the file exists or cannot be written, or its name would hide a module that
            the program needs.
    """
    path = Path(name if name.endswith(".py") else f"{name}.py")
    problem = "already exists" if path.exists() else ""
    if path.stem in sys.stdlib_module_names or PathFinder.find_spec(path.stem, sys.path):
        problem = problem or f"would hide the module {path.stem}"
    if problem:
        other = path.with_name(f"my_{path.stem}")
        raise OneLineError(f"{path} {problem}; choose another name: localsgd new {other}")
    try:
        path.write_text(program)
    except OSError as error:
        raise OneLineError(f"{path} cannot be written: {error.strerror}") from None
    return path
