"""The state that differs between ranks: trained parameters, buffers and optimizers.

Frameworks save that of rank 0, since under DDP all are equal. For a sharded model this is the
rank's own shards, as plain tensors.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

from torch import Tensor, nn
from torch.optim import Optimizer
from torch.utils._pytree import tree_map_only

from localsgd.torch.model import is_sharded, local_of


def rank_state(models: Sequence[nn.Module], optimizers: Sequence[Optimizer]) -> dict[str, Any]:
    """This rank's state, without frozen parameters; tensors may still change with training."""
    state = {
        "models": [_trained_state(model) for model in models],
        "optimizers": [optimizer.state_dict() for optimizer in optimizers],
    }
    return {**tree_map_only(Tensor, _plain, state)}


def load_rank_state(
    state: Mapping[str, Any], models: Sequence[nn.Module], optimizers: Sequence[Optimizer]
) -> None:
    """Loads a ``rank_state`` into models and optimizers that are sharded as they were."""
    for model, saved in zip(models, state["models"], strict=True):
        now = model.state_dict()
        model.load_state_dict({k: _like(now.get(k), it) for k, it in saved.items()}, strict=False)
    for optimizer, saved in zip(optimizers, state["optimizers"], strict=True):
        params = [param for group in optimizer.param_groups for param in group["params"]]
        entries = {
            index: {key: _like(params[index], value) for key, value in entry.items()}
            for index, entry in saved["state"].items()
        }
        optimizer.load_state_dict({**saved, "state": entries})


def _trained_state(model: nn.Module) -> dict[str, Tensor]:
    state, buffers = model.state_dict(keep_vars=True), {*model.buffers()}
    tensors = {name: it for name, it in state.items() if isinstance(it, Tensor)}
    return {name: it for name, it in tensors.items() if it.requires_grad or it in buffers}


def _plain(tensor: Tensor) -> Tensor:
    # A shard is a view of a larger buffer, all of which torch would save.
    return local_of(tensor).detach().clone() if is_sharded(tensor) else tensor.detach()


def _like(param: Any, saved: Any) -> Any:
    """A saved shard as a part of a tensor that is sharded like a parameter."""
    if not (isinstance(saved, Tensor) and saved.ndim and is_sharded(param)):
        return saved
    local, layout = (
        saved.to(local_of(param).device),
        {"shape": param.shape, "stride": param.stride()},
    )
    return type(param).from_local(local, param.device_mesh, param.placements, **layout)
