"""Quantized tensors of bitsandbytes and torchao: frozen weights, and the state of optimizers.

Each consists of codes and scales. Weights never change, so each worker keeps those that it has
loaded. The state of an optimizer is saved in its parts.
"""

from __future__ import annotations

import sys
from collections.abc import Mapping
from typing import Any

import torch
from torch import Tensor, nn

from localsgd.torch.model.shards import is_sharded

# The key with the name of the class, in a tensor that was taken apart.
CLASS_KEY = "tensor class"
# What bitsandbytes saves for an 8-bit weight, next to it.
_OF_8_BITS = ("SCB", "weight_format")


def has_parts(tensor: Tensor) -> bool:
    """Whether a tensor has no memory but that of other tensors, as those of torchao."""
    return hasattr(tensor, "__tensor_flatten__") and not is_sharded(tensor)


def quantized_weights(model: nn.Module) -> dict[str, Tensor]:
    """The frozen parameters of a model that are quantized, by all their names."""
    return {
        name: param
        for name, param in model.named_parameters(remove_duplicate=False)
        if is_quantized(param)
    }


def is_quantized(param: Tensor) -> bool:
    if param.requires_grad:
        return False
    return has_parts(param) or type(param).__module__.startswith("bitsandbytes.")


def codes_of(weight: Any) -> Tensor:
    """The plain tensor with the most elements in a quantized weight; else the weight itself."""
    if not has_parts(weight):
        plain: Tensor = weight.detach()
        return plain
    parts = (getattr(weight, name) for name in weight.__tensor_flatten__()[0])
    return max(map(codes_of, parts), key=Tensor.numel)


def without_quantized(model: nn.Module, state: Mapping[str, Any]) -> dict[str, Any]:
    """A model's state dict without the entries of its quantized weights."""
    weights = quantized_weights(model)
    names = {*weights, *(it.removesuffix("weight") + key for it in weights for key in _OF_8_BITS)}

    def is_left_out(key: str) -> bool:
        # The scales of a 4-bit weight are "weight.absmax" and "weight.quant_state.KIND".
        return any(key.rsplit(".", parts)[0] in names for parts in range(3))

    return {key: value for key, value in state.items() if not is_left_out(key)}


def taken_apart(tensor: Any) -> dict[str, Any]:
    """A tensor with parts as plain tensors, numbers and text."""
    names, attributes = tensor.__tensor_flatten__()
    return {
        CLASS_KEY: f"{type(tensor).__module__}.{type(tensor).__name__}",
        "parts": {name: getattr(tensor, name) for name in names},
        "attributes": [
            {"dtype": str(it).removeprefix("torch.")} if isinstance(it, torch.dtype) else it
            for it in attributes
        ],
    }


def put_together(saved: Mapping[str, Any]) -> Tensor:
    """Undoes ``taken_apart``. It imports nothing, so a file cannot make it run other code.

    Raises:
        ValueError: unless the class is one of tensors that the program has imported.
    """
    module, _, name = saved[CLASS_KEY].rpartition(".")
    kind: Any = vars(sys.modules[module]).get(name) if module in sys.modules else None
    if not (isinstance(kind, type) and Tensor in kind.__mro__):
        raise ValueError(
            f"the state has a {saved[CLASS_KEY]}: load it into the optimizer that has saved it"
        )
    attributes = [
        vars(torch)[it["dtype"]] if isinstance(it, Mapping) else it for it in saved["attributes"]
    ]
    made: Tensor = kind.__tensor_unflatten__(saved["parts"], attributes, None, None)  # type: ignore[attr-defined]
    return made
