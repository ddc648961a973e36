"""``torch.distributed.checkpoint`` for a model that each host shards for itself."""

from __future__ import annotations

from importlib import import_module
from typing import Any

from torch import Tensor

from localsgd.comm.support.patches import Feature
from localsgd.wrap.sharded import hosts

_PACKAGE = "torch.distributed.checkpoint"
_CUTTING = "torch.distributed.fsdp._shard_utils"

# FSDP1 gathers an optimizer's state within a host, however that was divided.
LOAD_ON_EACH_HOST = Feature(
    "wrap --shard-per-host: loading FSDP1's optimizer on each host",
    lost="with --shard-per-host, each host would load only a part of FSDP1's optimizer",
    is_required=True,
    needs={_CUTTING: ["_create_chunk_dtensor"]},
)


@LOAD_ON_EACH_HOST.patch(f"{_PACKAGE}.optimizer", "_create_chunk_sharded_tensor")
def _cut(device_type: str, original: Any, tensor: Tensor, rank: int, **named: Any) -> Any:
    """``load_sharded_optimizer_state_dict`` would cut for all ranks."""
    mesh = hosts.mesh_of(device_type)
    return import_module(_CUTTING)._create_chunk_dtensor(tensor.to(device_type), rank, mesh)


@LOAD_ON_EACH_HOST.patch("torch.distributed._state_dict_utils", "_all_gather_sharded_tensor")
def _gather(
    device_type: str, original: Any, sharded: Any, group: Any = None, device: Any = None
) -> Any:
    return original(sharded, sharded._process_group, device)
