"""The program of ``situations.py`` with PyTorch."""

from __future__ import annotations

from copy import deepcopy
from io import BytesIO

import torch
from torch import nn

import localsgd.torch as ours
from support.situations import SHAPES, Program, Reference, first_values


class TensorReference(Reference):
    as_state = staticmethod(torch.tensor)

    def params(self):
        return [param for group in self.param_groups for param in group["params"]]

    def arrays(self):
        return {param: param.detach().numpy() for param in self.params()}

    def gradients(self):
        return [param.grad for param in self.params() if param.grad is not None]

    def stepped(self):
        return {param: values for param, values in self.arrays().items() if param.requires_grad}

    def with_state(self):
        """Frozen parameters stay in their group."""
        return self.arrays()

    def follow(self):
        self.mark_idle()
        self.averager.follow(self.stepped())


def layer_of(layer, seed=0):
    return nn.ParameterList(map(torch.from_numpy, first_values(layer, seed)))


class TensorProgram(Program):
    package, reference = ours, TensorReference
    device = torch.device("cpu")

    def make_model(self):
        self.model = nn.ModuleDict({layer: layer_of(layer) for layer in SHAPES})

    def arrays(self, layer):
        return [param.detach().numpy() for param in self.model[layer]]

    def parts(self):
        return {"model": self.model, "training": self.training}

    def make_buffers(self):
        self.model.register_buffer("seen", torch.zeros(2, device=self.device))
        if self.by_hand:
            return self.seen()
        return ours.adopt(self.model, self.comm, rules={"seen": "mean"}).buffers

    def clear_gradients(self, layer):
        self.model[layer].zero_grad()

    def seen(self):
        return self.model.seen.cpu().numpy()

    def set_seen(self, values):
        self.model.seen.copy_(torch.tensor(values))

    def see(self, values):
        self.model.seen += self.inputs(values)

    def as_array(self, mean):
        return mean.cpu().numpy()

    def keys(self, layer):
        return list(self.model[layer])

    def averaged(self):
        """What an averager takes as parameters."""
        return self.training.param_groups

    def has_followed(self):
        return self.training.averager.adapter.has_begun_with(self.averaged())

    def prepare_load(self, frozen):
        self.model.zero_grad()
        self.model.requires_grad_(True)
        self.freeze(*frozen)

    def stored(self, state):
        if self.by_hand:
            return deepcopy(state)
        torch.save(state, file := BytesIO())
        return torch.load(BytesIO(file.getvalue()), weights_only=True)

    def optimizer(self, kind, layers, **numbers):
        params = [param for layer in layers for param in self.model[layer]]
        return getattr(torch.optim, kind)(params, **numbers)

    def freeze(self, *layers):
        for layer in layers:
            self.model[layer].requires_grad_(False)

    def unfreeze(self, layer):
        self.model[layer].requires_grad_(True)

    def add(self, layer, **numbers):
        self.training.add_param_group({"params": list(self.model[layer]), **numbers})

    def replace(self, layer, seed):
        self.model[layer] = layer_of(layer, seed)
        self.training.param_groups[0]["params"] = list(self.model.parameters())

    def inputs(self, batch):
        return torch.from_numpy(batch)

    def loss(self, batch, adapters="ab"):
        def forward(layer, inputs):
            return inputs @ self.model[layer][0] + self.model[layer][1]

        x = self.inputs(batch)
        extra = sum(forward(layer, x).tanh().mean(1, keepdim=True) for layer in adapters)
        return (forward("head", forward("body", x).tanh()) + extra - x[:, :2]).square().mean()

    def backward(self, batch, adapters="ab"):
        self.loss(batch, adapters).backward()

    def adopt(self):
        if not self.by_hand:
            ours.adopt(self.model, self.comm)

    def copy(self, make):
        """The program with a deep copy of model and optimizer; ``make`` starts the reference."""
        copied = self.another()
        if self.by_hand:
            make(copied)
            copied.load(self.save())
        else:
            copied.model, copied.training = deepcopy((self.model, self.training))
        return copied
