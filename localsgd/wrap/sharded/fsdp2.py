"""``fully_shard`` gets a mesh of hosts by ranks, and leaves out its all-reduce between hosts."""

from __future__ import annotations

from functools import cache, partial
from importlib import import_module
from inspect import signature
from typing import Any

from torch import Tensor

from localsgd.comm.support.patches import Feature, Name, has
from localsgd.torch.options.distributed_saves import SAVE_FIRST_WORKER
from localsgd.wrap.features import uncompiled
from localsgd.wrap.sharded import hosts
from localsgd.wrap.sharded.shards import Shards

_PACKAGE = "torch.distributed.fsdp._fully_shard"
_ENTRY = f"{_PACKAGE}._fully_shard"
_GROUPS = f"{_PACKAGE}._fsdp_param_group"
# A preview of torch may have either form, so the version does not decide.
_EXPERIMENTAL = "torch.distributed.tensor.experimental"
_ATTENTION = f"{_EXPERIMENTAL}._context_parallel._attention"
if not has(_ATTENTION, "context_parallel"):
    _ATTENTION = f"{_EXPERIMENTAL}._attention"
_DIVISION = "reduce_scatter_reduce_op"
if not Name("parameters", f"{_GROUPS}:foreach_reduce", _DIVISION).exists():
    _DIVISION = "gradient_divide_factor"

FSDP2 = hosts.Library(
    "FSDP2",
    f"{_GROUPS}:FSDPParamGroup",
    needs={"torch.distributed.tensor:DTensor": ["_local_tensor"]},
    attributes={
        _GROUPS: ["fsdp_params", "sharded_param"],
        f"{_PACKAGE}._fsdp_common": ["shard_mesh_size"],
    },
    parameters={
        f"{_GROUPS}:foreach_reduce": [
            "fsdp_params",
            "all_reduce_group",
            "all_reduce_grads",
            _DIVISION,
        ]
    },
)
_DISTRIBUTE_ONCE = Feature(
    "wrap --shard-per-host: sending a tensor once",
    lost="distribute_tensor sends the whole tensor to each rank of the other hosts",
    decorator=uncompiled,
)
_CONTEXTS = Feature(
    "wrap --shard-per-host: refusing context parallelism between hosts",
    lost="--shard-per-host cannot rule out context parallelism between hosts",
    is_required=True,
    decorator=uncompiled,
)
_signature_of = cache(signature)


def _per_host(shards: Shards, mesh: Any) -> Any:
    hosts.require_all_ranks(mesh.size())
    hosts.use_on_all(SAVE_FIRST_WORKER)
    hosts.use_on_all(_DISTRIBUTE_ONCE, shards)
    hosts.use_on_all(_CONTEXTS)
    return mesh if hosts.is_grid(mesh) else hosts.mesh_of(mesh.device_type)


def _mesh_info(shards: Shards, original: Any, mesh: Any, *dimensions: Any) -> Any:
    if any(it is not None for it in dimensions):
        raise hosts.refusal("a mesh with only data parallelism", "remove dp_mesh_dims=")
    return original(_per_host(shards, mesh), *dimensions)


def _former_mesh_info(shards: Shards, original: Any, mesh: Any, **dimensions: int) -> Any:
    """Before ``_get_mesh_info``, ``fully_shard`` chose between two classes itself."""
    return import_module(_GROUPS).HSDPMeshInfo(
        _per_host(shards, mesh), shard_mesh_dim=1, replicate_mesh_dim=0
    )


if has(_ENTRY, "HSDPMeshInfo") and not has(_ENTRY, "_get_mesh_info"):
    FSDP2.patch(_ENTRY, "FSDPMeshInfo", "HSDPMeshInfo")(_former_mesh_info)
else:
    FSDP2.patch(_ENTRY, "_get_mesh_info")(_mesh_info)


@FSDP2.patch(_ENTRY, "_get_post_forward_mesh_info")
def _post_forward_info(shards: Shards, original: Any, ranks: bool | int, info: Any) -> Any:
    """A program may ask to keep the shards of more ranks than a host has."""
    return original(ranks >= max(2, info.shard_mesh_size) or ranks, info)


@FSDP2.patch(f"{_GROUPS}:FSDPParamGroup", "lazy_init")
def _lazy_init(shards: Shards, original: Any, group: Any) -> None:
    original(group)
    for param in group.fsdp_params:
        if param.sharded_param.device_mesh.shape != hosts.mesh_of(group.device.type).shape:
            raise hosts.refusal("one mesh for all parameters", "turn off other parallelism")
    hosts.copy_from_first(param.sharded_param._local_tensor for param in group.fsdp_params)
    shards.connect(group.device.type)


@FSDP2.patch(_GROUPS, "foreach_reduce")
def _reduce(shards: Shards, original: Any, *arguments: Any, **named: Any) -> Any:
    given = _signature_of(original).bind(*arguments, **named).arguments
    shards.accumulation.begin_pass()
    for param in given["fsdp_params"] if given.get("all_reduce_grads", True) else ():
        shards.reduced[id(param)] = partial(_gradient_of, param)
    if given.get("gradient_divide_factor"):
        given["gradient_divide_factor"] /= hosts.workers().size
    return original(**{**given, "all_reduce_group": None})


@_DISTRIBUTE_ONCE.patch("torch.distributed.tensor.placement_types", "mesh_broadcast")
def _broadcast(
    shards: Shards, original: Any, tensor: Tensor, mesh: Any, mesh_dim: int = 0, **named: Any
) -> Any:
    # In the step of an optimizer, the safeguards must see that it communicates.
    if shards.is_stepping or mesh_dim or named.get("group_src") or not hosts.is_grid(mesh):
        return original(tensor, mesh, mesh_dim, **named)
    # Next, the first rank of each host gives the others their parts.
    return hosts.copy_to_first_ranks([tensor])


@_CONTEXTS.patch(_ATTENTION, "_context_parallel_buffers")
def _divide(original: Any, mesh: Any, *others: Any, **named: Any) -> Any:
    """Ranks that divide a sequence must have the same weights, which only those of a host do."""
    workers = hosts.workers()
    if not {*mesh.mesh.flatten().tolist()} <= {*workers.ranks_of(workers.rank)}:
        remedy = "choose a size for it that divides the number of ranks on a host"
        raise hosts.refusal("context parallelism within each host", remedy)
    return original(mesh, *others, **named)


def _gradient_of(param: Any) -> Tensor | None:
    gradient = param.sharded_param.grad
    return None if gradient is None else gradient._local_tensor
