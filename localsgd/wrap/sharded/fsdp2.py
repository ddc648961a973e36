"""``fully_shard`` gets a mesh of hosts by ranks, and leaves out its all-reduce between hosts."""

from __future__ import annotations

from functools import cache, partial
from importlib import import_module
from inspect import signature
from typing import Any

from torch import Tensor

from localsgd.torch.versions import SHARDING_TORCH, require_version
from localsgd.wrap.sharded import hosts
from localsgd.wrap.sharded.shards import Shards

TESTED = "torch 2.13 or 2.14"
_PACKAGE = "torch.distributed.fsdp._fully_shard"
_REDUCE_ARGUMENTS = {"fsdp_params", "all_reduce_group", "gradient_divide_factor"}


def intercept(shards: Shards) -> None:
    entry, groups = (
        import_module(f"{_PACKAGE}.{it}") for it in ("_fully_shard", "_fsdp_param_group")
    )
    of_reduce = signature(getattr(groups, "foreach_reduce", lambda: None))

    def mesh_info(original: Any, mesh: Any, dimensions: Any = None) -> Any:
        require_version("torch", SHARDING_TORCH, "--shard-per-host")
        if not _REDUCE_ARGUMENTS.issubset(of_reduce.parameters):
            raise hosts.refusal("another foreach_reduce than this torch has", f"install {TESTED}")
        hosts.require_all_ranks(mesh.size())
        if dimensions is not None:
            raise hosts.refusal("a mesh with only data parallelism", "remove dp_mesh_dims=")
        save_first_host()
        wanted = hosts.mesh_of(mesh.device_type)
        return original(mesh if mesh.mesh.tolist() == wanted.mesh.tolist() else wanted, None)

    def post_forward_info(original: Any, ranks: bool | int, info: Any) -> Any:
        """A program may ask to keep the shards of more ranks than a host has."""
        return original(ranks >= max(2, info.shard_mesh_size) or ranks, info)

    def lazy_init(original: Any, group: Any) -> None:
        original(group)
        for param in group.fsdp_params:
            if param.offload_to_cpu:
                raise hosts.refusal("the shards on their devices", "turn off FSDP's CPU offloading")
            if param.sharded_param.device_mesh.shape != hosts.mesh_of(group.device.type).shape:
                raise hosts.refusal("one mesh for all parameters", "turn off other parallelism")
        hosts.copy_from_first(param.sharded_param._local_tensor for param in group.fsdp_params)
        shards.connect(group.device.type)

    def reduce(original: Any, *arguments: Any, **named: Any) -> Any:
        given = of_reduce.bind(*arguments, **named).arguments
        for param in given["fsdp_params"] if given.get("all_reduce_grads", True) else ():
            shards.reduced[id(param)] = partial(_gradient_of, param)
        factor = given["gradient_divide_factor"]
        factor = factor and factor / hosts.workers().size
        return original(**{**given, "all_reduce_group": None, "gradient_divide_factor": factor})

    replacements: Any = {
        (entry, "_get_mesh_info"): mesh_info,
        (entry, "_get_post_forward_mesh_info"): post_forward_info,
        (groups.FSDPParamGroup, "lazy_init"): lazy_init,
        (groups, "foreach_reduce"): reduce,
    }
    hosts.replace_all(replacements, (groups.FSDPParamGroup, "__init__"), TESTED)


@cache
def save_first_host() -> None:
    """torch.distributed.checkpoint would take some pieces from each host, whose models differ."""

    def lowest_ranks(original: Any, plans: Any, *others: Any, **named: Any) -> Any:
        return original(plans, True)

    planner = import_module("torch.distributed.checkpoint.default_planner")
    if not hasattr(planner, "dedup_save_plans"):
        raise hosts.refusal("a version with dedup_save_plans", f"install {TESTED}")
    vars(planner)["dedup_save_plans"] = partial(lowest_ranks, planner.dedup_save_plans)


def _gradient_of(param: Any) -> Tensor | None:
    gradient = param.sharded_param.grad
    return None if gradient is None else gradient._local_tensor
