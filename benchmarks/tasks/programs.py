"""Two programs on a slow link: one shows the fixed costs, the other has two players."""

from __future__ import annotations

from collections.abc import Mapping
from statistics import fmean
from typing import Any

import numpy as np
import torch
from torch import nn
from torch.nn.functional import softplus

import localsgd.torch
from localsgd import Arena, AutoSGD, optim
from localsgd.comm import Communicator
from localsgd.simulate import simulate
from localsgd.tuning import Setting, with_momentum

_STEP_S = 0.1


def share_of_computing() -> float:
    """Of 2,000 steps on 4 hosts and a flush, if an exact average takes as long as 400 steps."""
    values, workers, steps = 500_000, 4, 2000

    def train(comm: Communicator) -> float:
        params = Arena({f"w{i}": np.zeros(values // 20, np.float32) for i in range(20)}, comm)
        training = AutoSGD(optim.SGD(params, lr=0.1), synchronous=False)
        noise = np.random.default_rng(comm.rank).standard_normal(values, np.float32)
        for _ in range(steps):
            params.grad.flat[:] = noise
            training.step()
        training.flush()
        return steps * _STEP_S / comm.computed()

    network = f"link={64 * (1 - 1 / workers) * values / (400 * _STEP_S)}bit/s,1ms"
    return float(simulate(train, workers=workers, network=network, step_time_s=_STEP_S).results[0])


def error_of_gan(seed: int) -> float:
    """The error of a GAN on 2 hosts with the setting for Adam, over that in one process."""
    settings = {0: with_momentum(Setting(period=8, bits=2), "adam").options()}
    found = simulate(lambda comm: _gan(seed, comm, settings), workers=2, network="wan=1Gbit/s,1ms")
    return float(found.results[0]) / _gan(seed, None, settings)


def _gan(seed: int, comm: Communicator | None, settings: Mapping[int, Any]) -> float:
    """Learns a Gaussian at (2, 2); returns how far the samples' mean is off in the second half."""
    random = torch.Generator().manual_seed(seed)
    generator, critic = (_network(outputs, random) for outputs in (2, 1))

    def optimizer(model: nn.Module) -> Any:
        adam = torch.optim.Adam(model.parameters(), 1e-3, (0.5, 0.999), fused=True)
        if comm is None:
            return adam
        return localsgd.torch.AutoSGD(adam, model=model, comm=comm, settings=settings)

    of_generator, of_critic = optimizer(generator), optimizer(critic)
    random.manual_seed(100 + 10 * seed + (0 if comm is None else comm.rank))
    errors = []
    for _ in range(600):
        noise, real = torch.randn(2, 128 if comm is None else 64, 2, generator=random)
        fake = generator(noise)
        of_critic.zero_grad()
        losses = softplus(-critic(2 + 0.5 * real)) + softplus(critic(fake.detach()))
        torch.autograd.backward(losses.mean())
        of_critic.step()
        of_generator.zero_grad()
        torch.autograd.backward(softplus(-critic(fake)).mean())
        of_generator.step()
        errors.append(float((fake.detach().mean(0) - 2).norm()))
    return fmean(errors[300:])


def _network(outputs: int, random: torch.Generator) -> nn.Module:
    layers = nn.Linear(2, 32), nn.Linear(32, outputs)
    # Simulated workers are threads, which share torch's default generator.
    for layer in layers:
        bound = layer.in_features**-0.5
        for values in layer.parameters():
            nn.init.uniform_(values, -bound, bound, generator=random)
    return nn.Sequential(layers[0], nn.LeakyReLU(0.2), layers[1])
