"""Refuses tensors and optimizers that cannot be averaged, such as FSDP1's and ZeRO's."""

from __future__ import annotations

import sys
from collections.abc import Mapping
from functools import cache
from typing import Any

import torch
from torch import Tensor
from torch.nn.parameter import is_lazy

from localsgd.checks import instances_of
from localsgd.comm.support.patches import Feature
from localsgd.torch.device.forms import holds
from localsgd.torch.distributed import owner_of
from localsgd.torch.model.shards import is_sharded, memory_of

_FSDP1 = Feature(
    "refusing the shards of FSDP1",
    lost="shards of FullyShardedDataParallel, which must not be averaged, are not recognized",
    is_required=True,
    attributes={
        "torch.distributed.fsdp._flat_param": ["_is_flat_param"],
        "torch.distributed.fsdp._common_utils": ["_fsdp_flattened"],
    },
)


def check_tensor(name: str, tensor: object) -> None:
    """Raises unless this is a dense tensor, or a shard from ``fully_shard`` or a device mesh.

    Raises:
        TypeError: for a shard of FSDP1, or a dtype that arenas do not support.
        ValueError: for a tensor without memory, or of a mode of torch (``check_memory``).
    """
    if not isinstance(tensor, Tensor):
        raise TypeError(f"parameter {name!r} must be a tensor, got a {type(tensor).__name__}")
    check_memory("parameter", name, tensor)
    if not holds(tensor.dtype):
        raise TypeError(
            f"parameter {name!r} must be of floating point or complex numbers, got {tensor.dtype}"
        )


def check_memory(kind: str, name: str, tensor: Tensor) -> None:
    """Raises unless a dense tensor has memory in this process.

    Args:
        kind: "parameter" or "buffer", for messages.

    Raises:
        TypeError: for a shard of FSDP1, or a buffer that is sharded.
        ValueError: for a tensor without memory (lazy, meta, sparse, quantized), or one of a mode of
            torch (inference, fake, wrapped by ``torch.func``).
    """
    _check_shard(kind, name, tensor)
    if is_sharded(tensor) and kind != "parameter":
        raise TypeError(f"{kind} {name!r} must be a plain tensor, got a DTensor")
    tensor = memory_of(tensor)
    owner = owner_of(tensor)
    # Buffers from inference mode can be read, and changed after ``detach``.
    if owner is not None and not (kind == "buffer" and tensor.is_inference()):
        raise ValueError(
            f"{kind} {name!r} must be a tensor that training can change, got one of {owner}: make "
            "it outside"
        )
    if is_lazy(tensor):
        raise ValueError(f"{kind} {name!r} must be initialized, got a lazy one: run a batch first")
    if tensor.device.type == "meta" or tensor.layout is not torch.strided or tensor.is_quantized:
        raise ValueError(
            f"{kind} {name!r} must be dense and in memory, got one on {tensor.device} with "
            f"layout {tensor.layout} and dtype {tensor.dtype}"
        )


@cache
def _refuse_unknown_fsdp1(wrapper: type) -> None:
    if not _FSDP1.check() and instances_of(wrapper):
        _FSDP1.use()


def _check_shard(kind: str, name: str, tensor: Tensor) -> None:
    fsdp = sys.modules.get("torch.distributed.fsdp")
    if wrapper := getattr(fsdp, "FullyShardedDataParallel", None):
        _refuse_unknown_fsdp1(wrapper)
    if getattr(tensor, "_is_flat_param", False) or getattr(tensor, "_fsdp_flattened", False):
        raise TypeError(
            f"{kind} {name!r} must be whole or sharded by fully_shard, got a shard of "
            "FullyShardedDataParallel: use fully_shard"
        )


def check_optimizer(optim: object) -> None:
    """Raises if this is not an optimizer, or if it shards parameters or state.

    Raises:
        TypeError: for something without ``param_groups``; a ZeroRedundancyOptimizer; DeepSpeed's;
            one with master weights; shards of FSDP1.
    """
    groups = getattr(optim, "param_groups", None)
    if groups is None:
        raise TypeError(f"optim must be an optimizer, with param_groups, got {optim!r}")
    kinds = [f"{kind.__module__}.{kind.__name__}" for kind in type(optim).__mro__]
    if any(kind.endswith(".ZeroRedundancyOptimizer") for kind in kinds):
        raise TypeError(
            "optim must leave every rank its own parameters, got a ZeroRedundancyOptimizer, "
            "which broadcasts them after every step and may hold them in buckets"
        )
    if any(kind.startswith("deepspeed.runtime.") for kind in kinds):
        raise TypeError(
            f"optim must step the module's own parameters, got {kinds[0]}, which steps copies that "
            "DeepSpeed shards: use a torch.optim optimizer without DeepSpeed"
        )
    check_no_masters(optim)
    for index, group in enumerate(groups):
        for place, tensor in enumerate(group["params"]):
            _check_shard("parameter", f"{index}.{place}", tensor)


def check_no_masters(optim: Any) -> None:
    """Raises TypeError if an optimizer steps copies of the parameters, such as in float32.

    Those of apex and TransformerEngine say so at once, others only by their state after a step.
    """
    keys = (
        key
        for state in getattr(optim, "state", {}).values()
        for key, value in (state.items() if isinstance(state, Mapping) else ())
        if isinstance(value, Tensor)
    )
    declared = getattr(optim, "master_weights", None) is True
    if declared or any("master" in str(key) for key in keys):
        raise TypeError(
            f"optim must step the parameters themselves, got a {type(optim).__name__} with master "
            "weights, which would overwrite the result of every round: keep the parameters in "
            "float32 without master weights, and compute under torch.autocast"
        )
