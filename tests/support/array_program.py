"""The program of ``situations.py`` with numpy arrays."""

from __future__ import annotations

from copy import deepcopy

import numpy as np

import localsgd
from support.by_hand import WITHOUT_ANCHOR
from support.situations import SHAPES, Program, Reference, first_values


class ArrayReference(Reference):
    as_state = staticmethod(np.array)

    def arrays(self):
        return {name: values for arena in self.optim.arenas for name, values in arena.items()}

    def gradients(self):
        return [arena.grad.flat for arena in self.optim.arenas]

    def step(self, closure=None, micro_batches=1):
        self.follow()
        super().step(closure, micro_batches)

    def add_param_group(self, group):
        super().add_param_group(group)
        if self.averager.step:
            self.follow()

    def stepped(self):
        listed = {name for group in self.param_groups for name in group["params"]}
        return {name: values for name, values in self.arrays().items() if name in listed}

    def with_state(self):
        return self.stepped()

    def follow(self):
        self.mark_idle()
        # A plain mean does not move frozen parameters, so they stay in its rounds.
        self.averager.follow(self.arrays() if self.method in WITHOUT_ANCHOR else self.stepped())


class ArrayProgram(Program):
    package, reference, stored = localsgd, ArrayReference, staticmethod(deepcopy)

    def make_model(self):
        # The reference continues with another group when a worker is lost.
        self.arena_comm = localsgd.solo() if self.by_hand else self.comm
        self.layers = {layer: self.layer(layer, 0) for layer in SHAPES}
        self.frozen, self.inner = set(), None

    def layer(self, layer, seed, prefix=""):
        values = dict(zip("wb", first_values(layer, seed), strict=True))
        named = {f"{prefix}{layer}.{name}": array for name, array in values.items()}
        return localsgd.Arena(named, self.arena_comm, start="keep")

    def arrays(self, layer):
        return list(self.layers[layer].values())

    def parts(self):
        return {**self.layers, "training": self.training}

    def make_buffers(self):
        self.buffers = localsgd.Buffers({"seen": np.zeros(2, np.float32)}, comm=self.comm)
        return self.seen() if self.by_hand else self.buffers

    def clear_gradients(self, layer):
        self.layers[layer].grad.flat[:] = 0

    def seen(self):
        return self.buffers["seen"]

    def set_seen(self, values):
        self.buffers["seen"] = values

    def see(self, values):
        self.buffers["seen"] += values

    def as_array(self, mean):
        return mean

    def keys(self, layer):
        return list(self.layers[layer])

    def averaged(self):
        """What an averager takes as parameters."""
        return self.inner.arenas

    def has_followed(self):
        return self.training.averager.rule.has_begun_with(
            self.inner.arenas, frozen=self.inner.frozen
        )

    def prepare_load(self, frozen):
        """The optimizer's state says what is frozen."""
        self.frozen = {name for layer in frozen for name in self.layers[layer]}

    def optimizer(self, kind, layers, **numbers):
        self.inner = getattr(localsgd.optim, kind)([self.layers[n] for n in layers], **numbers)
        self.freeze()
        return self.inner

    def freeze(self, *layers):
        self.frozen.update(name for layer in layers for name in self.layers[layer])
        for group in self.inner.param_groups if self.inner else ():
            group["params"] = [name for name in group["params"] if name not in self.frozen]

    def unfreeze(self, layer):
        self.frozen.difference_update(self.layers[layer])
        self.inner.param_groups[0]["params"].extend(self.layers[layer])

    def add(self, layer, **numbers):
        self.training.add_param_group({"params": self.layers[layer], **numbers})

    def replace(self, layer, seed):
        self.freeze(layer)
        self.layers[layer] = self.layer(layer, seed, "new ")
        self.add(layer)

    def backward(self, x, adapters="ab"):
        def forward(layer, inputs):
            weight, bias = self.arrays(layer)
            return inputs @ weight + bias

        def back(layer, inputs, slope):
            weight, bias = self.layers[layer].grad.values()
            weight += inputs.T @ slope
            bias += slope.sum(0)

        hidden = {layer: np.tanh(forward(layer, x)) for layer in ("body", *adapters)}
        extra = sum(hidden[layer].mean(1, keepdims=True) for layer in adapters)
        error = (forward("head", hidden["body"]) + extra - x[:, :2]) / len(x)
        back("head", hidden["body"], error)
        back("body", x, error @ self.arrays("head")[0].T * (1 - hidden["body"] ** 2))
        for layer in adapters:
            slope = error.sum(1, keepdims=True) / hidden[layer].shape[1]
            back(layer, x, slope * (1 - hidden[layer] ** 2))
