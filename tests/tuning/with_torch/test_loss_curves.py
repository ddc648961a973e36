"""Small trainings with ``AutoSGD`` on simulated links, against their stored settings and losses.

Nothing is fixed by hand, so a change of the rule or of the rounds shows here. To accept it, run

    .venv-frameworks/bin/python tests/tuning/with_torch/test_loss_curves.py

and commit the difference in ``loss_curves.json``.
"""

from __future__ import annotations

import json
from copy import deepcopy
from functools import partial
from pathlib import Path
from typing import NamedTuple

import pytest
import torch
from torch import nn
from torch.optim import SGD, AdamW
from torch.optim.lr_scheduler import LinearLR

from localsgd.simulate import simulate
from localsgd.torch import AutoSGD

pytestmark = pytest.mark.ci

STORED = Path(__file__).with_name("loss_curves.json")
STEPS, BATCH = 96, 32


class Training(NamedTuple):
    """``link_steps`` is the time of an exact average, in steps; the rate falls to ``last_rate``."""

    inner: partial
    link_steps: float
    last_rate: float = 0.0
    dtype: torch.dtype = torch.float32
    epoch: int = STEPS


ADAMW = partial(AdamW, lr=0.003, betas=(0.9, 0.95), weight_decay=0.1)
TRAININGS = {
    "compressed gradients": Training(ADAMW, 0.3),
    "AdamW": Training(ADAMW, 30),
    "AdamW, a constant rate, a flush after each epoch": Training(ADAMW, 30, 1.0, epoch=12),
    "AdamW in bfloat16": Training(partial(ADAMW, lr=0.001), 30, dtype=torch.bfloat16),
    "SGD": Training(partial(SGD, lr=0.1, momentum=0.9), 30),
}
CASES = {
    f"{name}, {hosts} hosts": (it, hosts) for name, it in TRAININGS.items() for hosts in (2, 4)
}


def network():
    model = nn.Sequential(nn.Linear(32, 128), nn.Tanh(), nn.Linear(128, 32))
    random = torch.Generator().manual_seed(0)
    for param in model.parameters():
        param.data = 0.1 * torch.randn(param.shape, generator=random)
    return model


def loss_of(model, seed, count):
    x = torch.randn(count, 32, generator=torch.Generator().manual_seed(seed))
    return (model(x.to(model[0].weight.dtype)).float() - x).square().mean()


def trained(training, hosts):
    """The logged line, and rank 0's held-out loss after every 16 steps."""
    start = network().to(training.dtype)

    def work(comm):
        model, losses = deepcopy(start), []
        optimizer = AutoSGD(
            training.inner(model.parameters()), model=model, comm=comm, synchronous=False
        )
        scheduler = LinearLR(optimizer, 1.0, training.last_rate, STEPS)
        for step in range(1, STEPS + 1):
            optimizer.zero_grad()
            loss_of(model, hosts * step + comm.rank, BATCH // hosts).backward()
            optimizer.step()
            scheduler.step()
            if step % training.epoch == 0:
                optimizer.flush()
            if step % 16 == 0 and comm.rank == 0:
                losses.append(float(f"{loss_of(model, 0, 512).item():.4g}"))
        return {"line": optimizer.line, "losses": losses}

    bits = 16 * (1 - 1 / hosts) * sum(param.nbytes for param in start.parameters())
    link = f"wan={bits / training.link_steps:.0f}bit/s,1ms"
    return simulate(work, workers=hosts, step_time_s=1.0, network=link).results[0]


@pytest.mark.long
@pytest.mark.parametrize("name", CASES)
def test_a_training_has_its_stored_settings_and_losses(name):
    found, stored = trained(*CASES[name]), json.loads(STORED.read_text())[name]
    assert found["line"] == stored["line"]
    # Processors round matrix products differently, which can flip a bit of a compressed value.
    assert found["losses"] == pytest.approx(stored["losses"], rel=0.02)


if __name__ == "__main__":
    STORED.write_text(json.dumps({name: trained(*CASES[name]) for name in CASES}, indent=1) + "\n")
