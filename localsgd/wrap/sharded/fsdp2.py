"""``fully_shard`` gets a mesh of hosts by ranks, and leaves out its all-reduce between hosts."""

from __future__ import annotations

from functools import cache, partial
from importlib import import_module
from inspect import signature, unwrap
from typing import Any

from torch import Tensor

from localsgd.wrap.sharded import hosts
from localsgd.wrap.sharded.checkpoints import save_first_host
from localsgd.wrap.sharded.shards import Shards

_PACKAGE = "torch.distributed.fsdp._fully_shard"
_REDUCE_ARGUMENTS = {"fsdp_params", "all_reduce_group"}


def intercept(shards: Shards) -> None:
    entry, groups = (
        import_module(f"{_PACKAGE}.{it}") for it in ("_fully_shard", "_fsdp_param_group")
    )
    of_reduce = signature(getattr(groups, "foreach_reduce", lambda: None))

    def per_host(mesh: Any) -> Any:
        if not _REDUCE_ARGUMENTS.issubset(of_reduce.parameters):
            need = "another foreach_reduce than this torch has"
            raise hosts.refusal(need, f"install {hosts.TESTED_TORCH}")
        hosts.require_all_ranks(mesh.size())
        save_first_host()
        _distribute_once(shards)
        _keep_contexts_on_hosts()
        return mesh if hosts.is_grid(mesh) else hosts.mesh_of(mesh.device_type)

    def mesh_info(original: Any, mesh: Any, *dimensions: Any) -> Any:
        if any(it is not None for it in dimensions):
            raise hosts.refusal("a mesh with only data parallelism", "remove dp_mesh_dims=")
        return original(per_host(mesh), *dimensions)

    def former_mesh_info(original: Any, mesh: Any, **dimensions: int) -> Any:
        """Before ``_get_mesh_info``, ``fully_shard`` chose between two classes itself."""
        return groups.HSDPMeshInfo(per_host(mesh), shard_mesh_dim=1, replicate_mesh_dim=0)

    def post_forward_info(original: Any, ranks: bool | int, info: Any) -> Any:
        """A program may ask to keep the shards of more ranks than a host has."""
        return original(ranks >= max(2, info.shard_mesh_size) or ranks, info)

    def lazy_init(original: Any, group: Any) -> None:
        original(group)
        for param in group.fsdp_params:
            if param.sharded_param.device_mesh.shape != hosts.mesh_of(group.device.type).shape:
                raise hosts.refusal("one mesh for all parameters", "turn off other parallelism")
        hosts.copy_from_first(param.sharded_param._local_tensor for param in group.fsdp_params)
        shards.connect(group.device.type)

    def reduce(original: Any, *arguments: Any, **named: Any) -> Any:
        given = of_reduce.bind(*arguments, **named).arguments
        shards.accumulation.begin_pass()
        for param in given["fsdp_params"] if given.get("all_reduce_grads", True) else ():
            shards.reduced[id(param)] = partial(_gradient_of, param)
        if given.get("gradient_divide_factor"):
            given["gradient_divide_factor"] /= hosts.workers().size
        elif given.get("reduce_scatter_reduce_op") is not None:
            raise hosts.refusal("torch 2.8 for a divide factor of gradients", "upgrade torch")
        return original(**{**given, "all_reduce_group": None})

    replacements: Any = {
        (entry, "_get_post_forward_mesh_info"): post_forward_info,
        (groups.FSDPParamGroup, "lazy_init"): lazy_init,
        (groups, "foreach_reduce"): reduce,
    }
    if hasattr(entry, "_get_mesh_info"):
        replacements[entry, "_get_mesh_info"] = mesh_info
    else:
        replacements[entry, "FSDPMeshInfo"] = replacements[entry, "HSDPMeshInfo"] = former_mesh_info
    hosts.replace_all(replacements, (groups.FSDPParamGroup, "__init__"), hosts.TESTED_TORCH)


@cache
def _distribute_once(shards: Shards) -> None:
    """``distribute_tensor`` would send the whole tensor to each rank of the other hosts."""

    def broadcast(original: Any, tensor: Tensor, mesh: Any, mesh_dim: int = 0, **named: Any) -> Any:
        # In the step of an optimizer, the safeguards must see that it communicates.
        if shards.is_stepping or mesh_dim or named.get("group_src") or not hosts.is_grid(mesh):
            return original(tensor, mesh, mesh_dim, **named)
        # Next, the first rank of each host gives the others their parts.
        return hosts.copy_to_first_ranks([tensor])

    placements = import_module("torch.distributed.tensor.placement_types")
    hosts.replace(placements, "mesh_broadcast", broadcast)


@cache
def _keep_contexts_on_hosts() -> None:
    """Ranks that divide a sequence must have the same weights, which only those of a host do."""

    def divide(original: Any, mesh: Any, *others: Any, **named: Any) -> Any:
        workers = hosts.workers()
        if not {*mesh.mesh.flatten().tolist()} <= {*workers.ranks_of(workers.rank)}:
            remedy = "choose a size for it that divides the number of ranks on a host"
            raise hosts.refusal("context parallelism within each host", remedy)
        return original(mesh, *others, **named)

    context = import_module("torch.distributed.tensor.experimental").context_parallel
    # Its module has moved.
    module = import_module(unwrap(context).__globals__["__name__"])
    hosts.replace(module, "_context_parallel_buffers", divide)


def _gradient_of(param: Any) -> Tensor | None:
    gradient = param.sharded_param.grad
    return None if gradient is None else gradient._local_tensor
