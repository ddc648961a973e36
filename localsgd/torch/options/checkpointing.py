"""Support for torch.distributed.checkpoint.

It saves only the state and the groups of a state dict, so a group gets the averager's step and its
arrays. Before it saves or loads, it also lets the optimizer create its state by a step with
learning rate and gradients 0, which must not count as a training step.
"""

from __future__ import annotations

import sys
import warnings
from collections.abc import Callable, Mapping
from functools import partial
from traceback import walk_stack
from typing import TYPE_CHECKING, Any

from torch import Tensor

from localsgd.checks import caller_level, is_called_by
from localsgd.comm.support.patches import Feature
from localsgd.core.stages import Calls, uncounted
from localsgd.torch.options.distributed_states import IN_GROUP, as_of_one_rank

if TYPE_CHECKING:
    from localsgd.torch.optimizer import PostLocalSGDOptimizer

_STEP = "averager_step"
_CHECKPOINT = "torch.distributed.checkpoint.state_dict"

_CALLERS = Feature(
    "optimizer states in torch.distributed.checkpoint",
    lost="torch.distributed.checkpoint may drop the averager's step, or count a step too many",
    is_required=True,
    needs={_CHECKPOINT: ["_get_optim_state_dict", "_init_optim_state", "_load_optim_state_dict"]},
)


def with_mark(state_dict: dict[str, Any], step: int, *, complete: bool) -> dict[str, Any]:
    """Adds the averager's step to the first group, and its state if that has more.

    Call it only if ``is_checkpointing()``: a plain optimizer that loads such a state dict would
    keep an outdated step.

    Args:
        complete: whether the step is the averager's only state.

    Warns:
        UserWarning: if it is not, and torch's options leave no place for the rest.
    """
    mark: dict[str, Any] = {_STEP: step}
    if not complete and _keeps_each_ranks_groups():
        mark[IN_GROUP] = state_dict["averager"]
    elif not complete:
        warnings.warn(
            "with full_state_dict or flatten_optimizer_state_dict, torch.distributed.checkpoint "
            "saves only the averager's step, not its anchor and outer momentum, which restart when "
            "this is loaded. localsgd.torch.Checkpoints saves them",
            stacklevel=caller_level(),
        )
    groups = state_dict["param_groups"]
    marked = [{**groups[0], **mark}, *groups[1:]] if groups else groups
    return {**state_dict, "param_groups": marked}


def _keeps_each_ranks_groups() -> bool:
    """Whether the calling function of torch neither gathers nor flattens the state dict."""
    for frame, _ in walk_stack(None):
        if frame.f_globals.get("__name__") != _CHECKPOINT:
            continue
        # To load a full state dict, torch asks for the current one with other options.
        if frame.f_code.co_name == "_load_optim_state_dict":
            return False
        options = frame.f_locals.get("info")
        if options and (options.full_state_dict or options.flatten_optimizer_state_dict):
            return False
    return True


def without_mark(state_dict: Mapping[str, Any]) -> dict[str, Any]:
    """The state dict with ``"step"`` and ``"averager"`` instead of their entries in a group."""
    groups = state_dict.get("param_groups", [])
    plain = [{key: group[key] for key in group if key not in (_STEP, IN_GROUP)} for group in groups]
    found = [group[_STEP] for group in groups if _STEP in group]
    given = {"step": state_dict["step"]} if "step" in state_dict else {}
    if not given and found:
        given = {"step": found[0].item() if isinstance(found[0], Tensor) else found[0]}
    for group in groups:
        if group.get(IN_GROUP):
            given["averager"] = as_of_one_rank(group[IN_GROUP])
    return {**state_dict, "param_groups": plain, **given}


def ignore_making_state(training: PostLocalSGDOptimizer, calls: Calls) -> Calls:
    """The stage by which a step that only creates state is left to the inner optimizer."""
    optim = training.optim

    def inner_step(closure: Callable[[], Any] | None = None) -> Any:
        return calls.inner_step() if closure is None else calls.inner_step(closure)

    return uncounted(calls, partial(makes_state, optim), inner_step)


def makes_state(optim: Any, /, *args: object, **kwargs: object) -> bool:
    """Whether the current step, with any arguments, only serves to create the optimizer's state."""
    for group in optim.param_groups:
        rate = group.get("lr", 1)
        if isinstance(rate, Tensor):
            # Reading a rate on a device would make every step wait for it.
            rate = rate.is_cpu and rate.any()
        if rate:
            return False
    return is_checkpointing()


def is_checkpointing() -> bool:
    """Whether torch.distributed.checkpoint is the caller."""
    if _CHECKPOINT in sys.modules:
        _CALLERS.use()
    return is_called_by(_CHECKPOINT)
