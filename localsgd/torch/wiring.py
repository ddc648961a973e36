"""Gives the averagers and the hook the parts that the adapter's files do not import."""

from __future__ import annotations

from collections.abc import Mapping
from typing import TYPE_CHECKING, Any

from localsgd.core.averager import ModelAverager
from localsgd.core.mean import Mean
from localsgd.core.rule import Rule
from localsgd.core.state import SAVED_BY
from localsgd.torch.gradients.sparse import mean_of_sparse
from localsgd.torch.gradients.warmup import HookWarmup, all_warmups, hook_states
from localsgd.torch.model.names import use_program_names
from localsgd.torch.model.placement import Placement
from localsgd.torch.options.distributed_saves import SAVE_FIRST_WORKER
from localsgd.torch.options.distributed_states import HAS_OWN_STATE, follow_saved_keys

if TYPE_CHECKING:
    from localsgd.torch.adapter import TensorAdapter
    from localsgd.torch.options.loaded_arrays import LoadedArrays
    from localsgd.torch.options.unpickled import Unpickled

__all__ = [
    "HookWarmup",
    "all_warmups",
    "follow_saved_keys",
    "hook_states",
    "loads_for",
    "mean_of_sparse",
    "new_placement",
    "unpickled",
    "use_program_names",
]


def new_placement(rule: Rule) -> Placement:
    SAVE_FIRST_WORKER.install()
    return Placement(rule)


def loads_for(adapter: TensorAdapter, state: object) -> LoadedArrays | None:
    """What loads a state; None if neither it nor the method has arrays."""
    has_arrays = isinstance(state, Mapping) and (SAVED_BY in state or HAS_OWN_STATE in state)
    if type(adapter.rule) is Mean and not has_arrays:
        return None
    from localsgd.torch.options.loaded_arrays import LoadedArrays

    return LoadedArrays(adapter.placement)


def unpickled(averager: ModelAverager, state: Mapping[str, Any]) -> Unpickled:
    from localsgd.torch.options.unpickled import Unpickled

    return Unpickled(averager, state["arguments"], state["saved"])
