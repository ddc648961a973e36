"""``FullyShardedDataParallel`` shards in its hybrid way, without its all-reduce between hosts."""

from __future__ import annotations

from functools import cache
from inspect import signature
from math import prod
from typing import Any

import torch
import torch.distributed as dist

from localsgd.torch.distributed.versions import current_accelerator
from localsgd.torch.options.distributed_saves import SAVE_FIRST_WORKER
from localsgd.wrap.sharded import hosts
from localsgd.wrap.sharded.checkpoints import LOAD_ON_EACH_HOST
from localsgd.wrap.sharded.shards import Shards

_HYBRID = {"FULL_SHARD": "HYBRID_SHARD", "SHARD_GRAD_OP": "_HYBRID_SHARD_ZERO2"}

_PACKAGE = "torch.distributed.fsdp"
_WRAPPER = f"{_PACKAGE}:FullyShardedDataParallel"

FSDP1 = hosts.Library(
    "FSDP1",
    _WRAPPER,
    needs={f"{_PACKAGE}._flat_param:FlatParamHandle": ["sharded_grad"]},
    attributes={
        f"{_PACKAGE}:ShardingStrategy": ["_HYBRID_SHARD_ZERO2"],
        f"{_PACKAGE}._flat_param": ["_local_shard"],
        f"{_PACKAGE}._runtime_utils": ["_inter_node_pg", "_gradient_postdivide_factor"],
    },
    parameters={
        f"{_WRAPPER}.__init__": ["sharding_strategy", "device_mesh", "process_group", "device_id"]
    },
)


@FSDP1.patch(f"{_PACKAGE}._flat_param:FlatParamHandle", "init_flat_param_attributes")
def _prepare(shards: Shards, original: Any, handle: Any) -> None:
    original(handle)
    hosts.copy_from_first([handle.flat_param._local_shard])
    shards.connect(handle.device.type)


@FSDP1.patch(f"{_PACKAGE}._runtime_utils", "_reduce_grad")
def _reduce(shards: Shards, original: Any, state: Any, handle: Any) -> None:
    shards.reduced[id(handle)] = lambda: handle.sharded_grad
    group, factor = state._inter_node_pg, state._gradient_postdivide_factor
    state._inter_node_pg, state._gradient_postdivide_factor = _alone(), factor / group.size()
    try:
        original(state, handle)
    finally:
        state._inter_node_pg, state._gradient_postdivide_factor = group, factor


@FSDP1.patch(_WRAPPER, "__init__")
def _construct(shards: Shards, original: Any, /, *arguments: Any, **named: Any) -> None:
    from torch.distributed.fsdp import ShardingStrategy

    given = signature(original).bind(*arguments, **named).arguments
    strategy = (given.get("sharding_strategy") or ShardingStrategy.FULL_SHARD).name
    if strategy == "NO_SHARD" or len(hosts.workers().ranks_of(0)) == 1:
        raise hosts.refusal("FSDP1 to shard over several ranks of a host", "use DDP or FSDP2")
    groups = given.get("device_mesh") or given.get("process_group") or dist.group.WORLD
    hosts.require_all_ranks(prod(it.size() for it in _as_tuple(groups)))
    device = given.get("device_id")
    if not isinstance(device, torch.device):
        device = current_accelerator() or torch.device("cpu")
    _alone()
    hosts.use_on_all(SAVE_FIRST_WORKER)
    hosts.use_on_all(LOAD_ON_EACH_HOST, device.type)
    hybrid, mesh = ShardingStrategy[_HYBRID.get(strategy, strategy)], hosts.mesh_of(device.type)
    original(**{**given, "process_group": None, "device_mesh": mesh, "sharding_strategy": hybrid})


@FSDP1.patch(f"{_PACKAGE}._init_utils", "_sync_module_params_and_buffers")
def _sync_module(
    shards: Shards, original: Any, module: Any, params: Any, group: dist.ProcessGroup
) -> None:
    """Between hosts, ``sync_module_states`` would send the whole module to each rank."""
    if dist.get_process_group_ranks(group) == [*hosts.workers().ranks_of(hosts.workers().rank)]:
        original(module, params, group)


@FSDP1.patch(f"{_PACKAGE}._init_utils", "_sync_params_and_buffers")
def _sync_tensors(
    shards: Shards, original: Any, group: Any, tensors: Any, *others: Any, **named: Any
) -> None:
    hosts.copy_to_first_ranks(tensors)
    original(group, tensors, *others, **named)


def _as_tuple(groups: Any) -> tuple[Any, ...]:
    return groups if isinstance(groups, tuple) else (groups,)


@cache
def _alone() -> Any:
    """A group of only this rank. At first collective."""
    with hosts.keeping_timeout():
        return dist.new_subgroups(1)[0]
