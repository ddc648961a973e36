"""Finds the memory of a parameter's shard, for ``fully_shard`` (FSDP2) and tensor parallelism.

It also finds the pipelines of ``torch.distributed.pipelining`` to which parameters belong.

FSDP2 gathers weights from a flat, padded buffer, and the parameter's local tensor is a view of it.
So rounds average that buffer. All private names of torch that this needs are in this file.
"""

from __future__ import annotations

import sys
from collections.abc import Iterable, Mapping, Set
from secrets import token_hex
from typing import Any, cast
from weakref import WeakKeyDictionary, ref

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.nn import Parameter
from torch.utils.weak import WeakIdKeyDictionary

from localsgd.checks import instances_of
from localsgd.comm.support.patches import Feature
from localsgd.torch.distributed.versions import SHARDING_TORCH, require_version

_PACKAGE = "torch.distributed.fsdp._fully_shard"
_GROUPS = f"{_PACKAGE}._fsdp_param_group"
_FSDP2 = Feature(
    "averaging the shards of FSDP2",
    lost="a sharded model cannot be averaged",
    is_required=True,
    needs={
        _GROUPS: ["FSDPParamGroup"],
        "torch.distributed.fsdp:FSDPModule": ["_get_fsdp_state"],
        "torch.distributed.tensor:DTensor": ["_local_tensor"],
        "torch.distributed.device_mesh:DeviceMesh": ["_get_root_mesh"],
    },
    attributes={
        f"{_PACKAGE}._fsdp_param": [
            *("_module_info", "_sharded_param_data", "_unsharded_param", "_fsdp_orig_uid"),
            *("padded_sharded_param_size", "fsdp_placement"),
        ],
        f"{_PACKAGE}._fsdp_state": ["_fsdp_param_groups"],
        f"{_PACKAGE}._fully_shard": ["_is_fsdp_managed_module"],
    },
)


class _Managed:
    """A parameter's record in FSDP2, and the group with which it is gathered."""

    def __init__(self, record: Any, group: Any) -> None:
        self.record, self.group = ref(record), ref(group)


# Of each parameter that was looked up; None if FSDP2 does not manage it.
_MANAGED: Any = WeakIdKeyDictionary()
_MODELS: WeakKeyDictionary[nn.Module, None] = WeakKeyDictionary()


def is_sharded(tensor: object) -> bool:
    """Whether this is a DTensor."""
    module = sys.modules.get("torch.distributed.tensor")
    return module is not None and isinstance(tensor, module.DTensor)


def has_replicas(params: Iterable[Tensor]) -> bool:
    """Whether several ranks of a worker may have the same values, as in tensor parallelism."""
    trained: list[Any] = [*params]
    if not any(map(is_sharded, trained)):
        return False
    return not all(
        is_sharded(param) and not any(it.is_replicate() for it in param.placements)
        for param in trained
        if param.requires_grad
    )


def handle_of(tensor: Tensor) -> Tensor:
    """An object that represents a tensor in tables, without keeping the tensor alive.

    torch cannot convert a sharded module, for example by ``to``, if there are weak references to
    its parameters. So each parameter has an empty tensor as an attribute, which can be saved and
    copied.
    """
    if type(tensor) is Parameter or not is_sharded(tensor):
        return tensor
    handle: Tensor = vars(tensor).setdefault("_localsgd", torch.empty(0))
    return handle


def replaced_by_sharding(tensor: Tensor) -> bool:
    """Whether ``fully_shard`` has replaced this parameter, so that the model does not use it."""
    return not is_sharded(tensor) and "_fsdp_orig_uid" in getattr(tensor, "__dict__", ())


def gathered_by_fsdp(tensors: Iterable[Tensor]) -> set[int]:
    """The ids of those parameters that FSDP2 has gathered for a forward pass.

    The root module keeps them until the next backward pass, instead of the sharded ones.
    """
    new = {id(tensor): tensor for tensor in tensors if handle_of(tensor) not in _MANAGED}
    if not new or _GROUPS not in sys.modules or not dist.is_initialized():
        return set()
    records = [record for group in _groups(new.keys()) for record in group.fsdp_params]
    found = new.keys() & {id(getattr(record, "_unsharded_param", None)) for record in records}
    for key, tensor in new.items():
        if key not in found and not is_sharded(tensor):
            _MANAGED[handle_of(tensor)] = None
    return found


def name_model(model: nn.Module) -> None:
    """Notes that this is a whole model, so that its groups of FSDP2 need no search."""
    kind = getattr(sys.modules.get("torch.distributed.fsdp"), "FSDPModule", ())
    # Otherwise a module around it has the group.
    if isinstance(model, kind) or not getattr(model, "_is_fsdp_managed_module", False):
        _MODELS[model] = None


def _groups(wanted: Set[int]) -> list[Any]:
    """Groups of FSDP2, including those of the parameters with these ids."""
    # Workers that are threads may name their models meanwhile.
    for model in (model() for model in _MODELS.keyrefs()):
        if model is not None and wanted <= {*map(id, model.parameters())}:
            modules: list[Any] = [it for it in model.modules() if hasattr(it, "_get_fsdp_state")]
            return [group for it in modules for group in it._get_fsdp_state()._fsdp_param_groups]
    # Neither parameters nor optimizers refer to them.
    return instances_of(cast(Any, sys.modules[_GROUPS]).FSDPParamGroup)


def find_managed(tensors: Iterable[Tensor]) -> None:
    """Finds out which of these parameters FSDP2 manages, all at once.

    Raises:
        NotImplementedError: if this release of torch has other private names.
        RuntimeError: if it is too old.
    """
    new = {id(tensor): tensor for tensor in tensors if is_sharded(tensor)}
    new = {key: tensor for key, tensor in new.items() if handle_of(tensor) not in _MANAGED}
    if new:
        _record_managed(new)


def _record_managed(new: Mapping[int, Tensor]) -> None:
    """Gets sharded tensors by their ids."""
    require_version("torch", SHARDING_TORCH, "a sharded model")
    module: Any = sys.modules.get(_GROUPS)
    if hasattr(sys.modules.get("torch.distributed.fsdp"), "fully_shard"):
        _FSDP2.use()
    for group in () if module is None else _groups(new.keys()):
        for record in group.fsdp_params:
            place = record._module_info
            if group.is_sharded:
                # A conversion of the model has replaced the parameter, but not the one in the
                # record.
                current = getattr(place.module, place.param_name)
                if id(current) in new:
                    record.reset_sharded_param()
            if id(record.sharded_param) in new:
                _MANAGED[handle_of(record.sharded_param)] = _Managed(record, group)
    for tensor in new.values():
        _MANAGED.setdefault(handle_of(tensor), None)


def is_fully_sharded(tensor: Tensor) -> bool:
    """Whether FSDP2 manages a parameter."""
    return _record(tensor) is not None


def local_of(tensor: Tensor) -> Tensor:
    """The plain tensor with this rank's values."""
    if type(tensor) is Parameter:
        return tensor
    return cast(Tensor, cast(Any, tensor)._local_tensor) if is_sharded(tensor) else tensor


def memory_of(tensor: Tensor) -> Tensor:
    """The plain tensor with all that this rank stores, including FSDP2's padding."""
    if type(tensor) is Parameter or not is_sharded(tensor):
        return tensor
    record = _record(tensor)
    if record is None:
        return local_of(tensor)
    return cast(Tensor, record._sharded_param_data)


def with_padding(tensor: Tensor, param: Tensor) -> Tensor:
    """A tensor that is sharded like a parameter, in the form of ``memory_of(param)``."""
    local, record = local_of(tensor), _record(param)
    if record is None:
        return local
    memory = local.new_zeros(record._sharded_param_data.shape)
    without_padding(param, memory).copy_(local)
    return memory


def sharded_like(param: Tensor, memory: Tensor) -> Tensor:
    """A tensor that is sharded like a parameter, from memory in the form of its own."""
    if not is_sharded(param):
        return memory
    own: Any = param
    local, shape = without_padding(param, memory), {"shape": own.shape, "stride": own.stride()}
    made: Tensor = type(own).from_local(
        local, own.device_mesh, own.placements, run_check=False, **shape
    )
    return made


def padded_shape(param: Tensor) -> tuple[int, ...] | None:
    """The shape of a shard of FSDP2 with its padding; None for other parameters."""
    record = _record(param)
    return None if record is None else tuple(record.padded_sharded_param_size)


def autograd_leaf(param: Tensor) -> Tensor:
    """The tensor to which backward passes add the gradient: under FSDP2, the gathered one."""
    return cast(Tensor, getattr(_record(param), "_unsharded_param", param))


def with_local_gradient(param: Tensor) -> Tensor:
    """A plain tensor with this rank's values and their gradient; a missing one becomes zeros."""
    if not is_sharded(param):
        return param
    param.grad = torch.zeros_like(param) if param.grad is None else param.grad.contiguous()
    local = local_of(param).detach()
    local.grad = local_of(param.grad)
    return local


def without_padding(param: Tensor, memory: Tensor) -> Tensor:
    """This rank's values in memory of the form of ``memory_of(param)``."""
    record = _record(param)
    if record is None:
        return memory
    dim, own = record.fsdp_placement.dim, local_of(param)
    length = own.size(dim) if own.numel() else 0
    return memory.view(record.padded_sharded_param_size).narrow(dim, 0, length)


def reshard(tensors: Iterable[Tensor]) -> None:
    """Makes FSDP2 gather these parameters again: a module may still have the old ones."""
    managed = [_MANAGED.get(handle_of(tensor)) for tensor in tensors if is_sharded(tensor)]
    groups = [entry.group() for entry in managed if entry is not None]
    for group in {id(group): group for group in groups if group is not None}.values():
        group.reshard()


def reshard_modules(model: nn.Module) -> None:
    """Gives a model its sharded parameters back, which a forward pass may have replaced."""
    kind = getattr(sys.modules.get("torch.distributed.fsdp"), "FSDPModule", ())
    for module in model.modules():
        if isinstance(module, kind):
            cast(Any, module).reshard()


def dimensions_around(mesh: Any) -> list[tuple[str, list[int]]]:
    """The dimensions of the mesh from which this one was taken, and this rank's neighbors in each.

    Returns:
        The name of each dimension, and the ranks whose other coordinates are those of this rank.
    """
    require_version("torch", SHARDING_TORCH, "a sharded model")
    whole = mesh._get_root_mesh()
    at = whole.get_coordinate()
    names = whole.mesh_dim_names or [f"dimension {index}" for index in range(whole.ndim)]
    lines = [
        whole.mesh[(*at[:index], slice(None), *at[index + 1 :])] for index in range(whole.ndim)
    ]
    return [(name, line.tolist()) for name, line in zip(names, lines, strict=True)]


def torch_world() -> str:
    """A name for this process's torch world; two worlds have different names."""
    store = dist.distributed_c10d._get_default_store()
    name: bytes = store.compare_set("localsgd/world", "", token_hex(8))
    return name.decode()


def _record(tensor: Tensor) -> Any:
    if not isinstance(tensor, Parameter) or not is_sharded(tensor):
        return None
    if handle_of(tensor) not in _MANAGED:
        find_managed([tensor])
    managed = _MANAGED[handle_of(tensor)]
    return None if managed is None else managed.record()


def pipelines_of(tensors: Iterable[Tensor]) -> dict[tuple[int, ...], int]:
    """The ranks of each pipeline with a stage that has any of these parameters.

    Returns:
        This rank's number in each pipeline, by the ranks of the pipeline.
    """
    module: Any = sys.modules.get("torch.distributed.pipelining.stage")
    if module is None or not dist.is_initialized():
        return {}
    found, wanted = dict[tuple[int, ...], int](), {id(tensor) for tensor in tensors}
    # Neither parameters nor modules refer to their stage.
    for stage in instances_of(module._PipelineStageBase):
        if any(id(param) in wanted for param in stage.submod.parameters()):
            found[tuple(dist.get_process_group_ranks(stage.group))] = stage.group_rank
    return found


def frozen_shards_beside(tensors: Iterable[Tensor]) -> dict[str, Tensor]:
    """The frozen sharded parameters of the largest module that has any of these, by name."""
    if "torch.distributed.tensor" not in sys.modules or not dist.is_initialized():
        return {}
    wanted = {id(tensor) for tensor in tensors}
    # Parameters do not refer to their module, and the constructor of one may have failed.
    modules = [it for it in instances_of(nn.Module) if "_modules" in vars(it)]
    found = [
        {name: p for name, p in module.named_parameters() if is_sharded(p) and not p.requires_grad}
        for module in modules
        if any(id(param) in wanted for param in module.parameters())
    ]
    largest: dict[str, Any] = max(found, key=len, default={})
    find_managed(largest.values())
    return largest
