"""Knows which parameters have taken steps since the workers were last equal.

torch's global hook shows it the steps of every optimizer, also of one that is not wrapped yet.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable
from dataclasses import dataclass, field
from typing import Any
from weakref import finalize

import torch
from torch import Tensor
from torch.optim.optimizer import register_optimizer_step_pre_hook
from torch.utils.weak import WeakIdKeyDictionary

from localsgd.comm import Communicator
from localsgd.torch.model.sampler import checksum_of, has_plain_values
from localsgd.torch.model.shards import handle_of
from localsgd.torch.options.checkpointing import makes_state
from localsgd.torch.options.loads import watch_loads
from localsgd.torch.selecting import tensors_in


@dataclass(eq=False)
class History:
    """The steps of one optimizer.

    Attributes:
        comm: the workers that have trained with it; None if it was never wrapped.
        has_steps: whether it has taken any since the last flush.
        origins: without workers, the checksum of each parameter before its first step.
        loaded: the ids of the parameters that were loaded since its last step.
    """

    comm: Communicator | None = None
    has_steps: bool = False
    origins: Any = field(default_factory=WeakIdKeyDictionary)
    loaded: Collection[int] = ()

    def claim(self, optim: Any, params: Iterable[Tensor]) -> None:
        """Makes this the history of an optimizer and of these parameters."""
        watch_loads(_LOADS)
        if id(optim) not in _OF_OPTIMIZERS:
            finalize(optim, _OF_OPTIMIZERS.pop, id(optim)).atexit = False
        _OF_OPTIMIZERS[id(optim)] = self
        for param in params:
            _HISTORIES[handle_of(param)] = self


_HISTORIES: Any = WeakIdKeyDictionary()
# By the id of a living optimizer, since each step asks, and a weak dictionary is slower.
_OF_OPTIMIZERS: dict[int, History] = {}


class _Loads:
    """A load replaces the result of earlier steps."""

    def watches(self, params: Collection[Tensor]) -> bool:
        return any(handle_of(param) in _HISTORIES for param in params)

    def before_read(self) -> None:
        """Only loads matter."""

    def after_load(self, params: Collection[Tensor]) -> None:
        for param in params:
            if (history := history_of(param)) is not None:
                history.loaded = {*history.loaded, id(param)}


_LOADS = _Loads()


def history_of(param: Tensor) -> History | None:
    """That of the last optimizer with this parameter."""
    history: History | None = _HISTORIES.get(handle_of(param))
    return history


def lineage_of(param: Tensor, comm: Communicator) -> int | None:
    """None unless steps are known to have moved a parameter since these workers were equal.

    Otherwise it is a number that is equal on workers whose steps began with the same values.
    """
    history = history_of(param)
    if history is None or not history.has_steps or id(param) in history.loaded:
        return None
    if history.comm is not None:
        return 0 if history.comm is comm else None
    origin = history.origins.get(handle_of(param))
    return None if origin is None else int(origin)


def _note_step(optim: Any, args: object, kwargs: object) -> None:
    history = _OF_OPTIMIZERS.get(id(optim))
    if history:
        history.has_steps = True
        history.loaded = ()
    elif not torch.compiler.is_compiling() and not makes_state(optim):
        _begin_history(optim)


def _begin_history(optim: Any) -> None:
    history = History(has_steps=True)
    params = [param for param in tensors_in(optim.param_groups) if param.requires_grad]
    for param in params:
        earlier = history_of(param)
        if earlier is not None and earlier.has_steps and id(param) not in earlier.loaded:
            history.comm = history.comm or earlier.comm
            origin = earlier.origins.get(handle_of(param))
        else:
            origin = checksum_of(param) if has_plain_values(param) else None
        history.origins[handle_of(param)] = origin
    history.claim(optim, params)


register_optimizer_step_pre_hook(_note_step)
