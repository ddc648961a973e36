"""A step of each numpy optimizer, beside torch's on the CPU."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import numpy as np
import torch

from benchmarks.features.rows import Array, Side, Sides, add_row, arrays_of
from localsgd import Arena, optim

LR = 1e-4


def our_step(arrays: Mapping[str, Array], name: str, options: Mapping[str, Any]) -> Side:
    params = Arena(arrays)
    optimizer = getattr(optim, name)(params, lr=LR, **options)
    gradient = params.flat.copy()

    def step() -> None:
        params.grad.flat[...] = gradient
        optimizer.step()

    return step


def torch_step(arrays: Mapping[str, Array], name: str, options: Mapping[str, Any]) -> Side:
    tensors = [torch.tensor(array) for array in arrays.values()]
    gradient = torch.cat([tensor.ravel() for tensor in tensors])
    flat = gradient.clone()
    parts = flat.split_with_sizes([tensor.numel() for tensor in tensors])
    for tensor, part in zip(tensors, parts, strict=True):
        tensor.grad = part.view_as(tensor)
    optimizer = getattr(torch.optim, name)(tensors, lr=LR, **options)

    def step() -> None:
        flat.copy_(gradient)
        optimizer.step()

    return step


def beside_torch(size: str, name: str, options: Mapping[str, Any]) -> Sides:
    arrays = arrays_of(size)
    if name == "Muon":
        arrays = {key: arrays[key] for key in ("w0", "w1")}
    baselines = {"torch": torch_step(arrays, name, options)}
    if name not in ("RMSprop", "Muon"):
        baselines["torch, fused"] = torch_step(arrays, name, {**options, "fused": True})
    return Sides(our_step(arrays, name, options), baselines)


def lion(size: str) -> Sides:
    arrays = arrays_of(size)
    triples = [(weights, weights.copy(), np.zeros_like(weights)) for weights in arrays.values()]

    def by_hand() -> None:
        for weights, gradient, momentum in triples:
            weights -= LR * np.sign(0.9 * momentum + 0.1 * gradient)
            momentum *= 0.99
            momentum += 0.01 * gradient

    return Sides(our_step(arrays, "Lion", {}), {"by hand": by_hand})


for algorithm in ("SGD", "AdamW", "Adagrad", "RMSprop", "Muon"):
    add_row(algorithm, beside_torch, algorithm, {})
add_row("SGD with momentum", beside_torch, "SGD", {"momentum": 0.9})
add_row("Lion", lion)
