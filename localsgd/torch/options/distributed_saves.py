"""Lets ``torch.distributed.checkpoint`` save one worker's model, and all ranks' outer state.

torch assumes that a tensor is equal on all ranks that have it, and lets any of them write it.
Between rounds, that would store some layers of each worker. So the lowest rank writes them all.
Each rank has another part of the anchor and outer momentum, so these get the rank in their keys.
"""

from __future__ import annotations

from copy import copy
from importlib import import_module
from typing import Any

from localsgd.comm.support.patches import Feature, Function, has
from localsgd.core.state import SAVED_BY
from localsgd.torch.options.distributed_states import our_states, own_key, paths_below

_PACKAGE = "torch.distributed.checkpoint"
_PLANNERS = f"{_PACKAGE}.default_planner"
_PLANNER = f"{_PLANNERS}:DefaultSavePlanner"
_EXECUTOR = f"{_PACKAGE}._async_process_executor:_ProcessBasedAsyncCheckpointExecutor"

SAVE_FIRST_WORKER = Feature(
    "saving with torch.distributed.checkpoint",
    lost="torch.distributed.checkpoint would mix the layers of the workers' different models",
    is_required=True,
    attributes={_PLANNER: ["dedup_save_to_lowest_rank", "flatten_state_dict", "mappings"]},
)


@SAVE_FIRST_WORKER.patch(_PLANNERS, "dedup_save_plans")
def _keep_lowest_ranks(original: Function, plans: Any, *others: Any, **named: Any) -> Any:
    return original(plans, True)


@SAVE_FIRST_WORKER.patch(_PLANNER, "set_up_planner")
def _set_up_planner(
    original: Function, planner: Any, state_dict: Any, *others: Any, **named: Any
) -> None:
    original(planner, state_dict, *others, **named)
    key = own_key()
    if key is None or not planner.flatten_state_dict:
        return
    for prefix, state in our_states(state_dict, ()):
        if SAVED_BY not in state:
            continue
        for name, rest in paths_below(prefix, planner.mappings).items():
            path = (*prefix, key, *rest)
            own_name = ".".join(map(str, path))
            planner.state_dict[own_name] = planner.state_dict.pop(name)
            del planner.mappings[name]
            planner.mappings[own_name] = path


class _Patches:
    """Installs these patches in the process that unpickles it."""

    def __reduce__(self) -> tuple[Any, ...]:
        return _install, ()


def _install() -> None:
    SAVE_FIRST_WORKER.use()


def _save_in_process(
    original: Function, /, *arguments: Any, planner: Any = None, **named: Any
) -> Any:
    """Another process plans the save, and gets only the planner from this one."""
    planner = import_module(_PLANNERS).DefaultSavePlanner() if planner is None else copy(planner)
    planner.localsgd_patches = _Patches()
    return original(*arguments, planner=planner, **named)


if has(f"{_PACKAGE}.state_dict_saver", "AsyncCheckpointerType"):
    SAVE_FIRST_WORKER.patch(_EXECUTOR, "execute_save")(_save_in_process)
