"""Random sequences of calls obey the laws of asynchronous training, in PyTorch."""

from __future__ import annotations

import pytest
import torch
from torch import nn

import localsgd.torch
from localsgd.averagers.decoupled import admission
from support.asynchronous_sequences import check_sequences


class TorchModel:
    package = localsgd.torch

    def __init__(self, comm):
        self.module = nn.Module()
        for name in "abc":
            self.module.register_parameter(name, nn.Parameter(torch.zeros(3)))
        self.module.register_buffer("mean", torch.zeros(1))
        localsgd.torch.adopt(self.module, comm, rules={"mean": "mean"})
        self.inner = torch.optim.SGD(self.module.parameters(), lr=0.1, momentum=0.5)
        self.options, self.parts = {}, {"model": self.module}

    def values(self):
        return {name: tensor.tolist() for name, tensor in self.module.state_dict().items()}

    def backward(self, target):
        for param in self.module.parameters():
            param.grad = param.detach() - target if param.requires_grad else None
        self.module.mean.fill_(target)

    def freeze(self, is_frozen):
        self.module.c.requires_grad_(not is_frozen)


@pytest.mark.long
def test_random_sequences_obey_the_laws(monkeypatch):
    monkeypatch.setattr(admission, "_HEARD_S", 0.0)
    check_sequences(TorchModel, 8)
