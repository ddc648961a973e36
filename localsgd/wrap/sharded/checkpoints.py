"""``torch.distributed.checkpoint`` for a model that each host shards for itself."""

from __future__ import annotations

from copy import copy
from functools import cache
from importlib import import_module
from importlib.util import find_spec
from typing import Any

from torch import Tensor

from localsgd.wrap.sharded import hosts

_PACKAGE = "torch.distributed.checkpoint"


@cache
def save_first_host() -> None:
    """torch would take some pieces from each host, whose models differ."""
    planners = import_module(f"{_PACKAGE}.default_planner")

    def lowest_ranks(original: Any, plans: Any, *others: Any, **named: Any) -> Any:
        return original(plans, True)

    def in_process(original: Any, /, *arguments: Any, planner: Any = None, **named: Any) -> Any:
        """Another process plans the save, and gets only the planner from this one."""
        planner = planners.DefaultSavePlanner() if planner is None else copy(planner)
        planner.dedup_save_to_lowest_rank = True
        return original(*arguments, planner=planner, **named)

    hosts.replace(planners, "dedup_save_plans", lowest_ranks)
    if find_spec(module := f"{_PACKAGE}._async_process_executor"):
        executor = import_module(module)._ProcessBasedAsyncCheckpointExecutor
        hosts.replace(executor, "execute_save", in_process)


@cache
def load_on_each_host(device_type: str) -> None:
    """For FSDP1, which gathers an optimizer's state within a host, however that was divided."""
    mesh = hosts.mesh_of(device_type)
    cut_for = import_module("torch.distributed.fsdp._shard_utils")._create_chunk_dtensor

    def cut(original: Any, tensor: Tensor, rank: int, **named: Any) -> Any:
        """``load_sharded_optimizer_state_dict`` would cut for all ranks."""
        return cut_for(tensor.to(device_type), rank, mesh)

    def gather(original: Any, sharded: Any, group: Any = None, device: Any = None) -> Any:
        return original(sharded, sharded._process_group, device)

    hosts.replace(import_module(f"{_PACKAGE}.optimizer"), "_create_chunk_sharded_tensor", cut)
    gathering = import_module("torch.distributed._state_dict_utils")
    hosts.replace(gathering, "_all_gather_sharded_tensor", gather)
