"""``LoadedWeights``: starts the rounds again after ``load_state_dict`` has changed the model.

An outer step would take the difference for progress, and its momentum would repeat it.

A load is not collective, so the workers restart at their next round. A worker whose weights were
replaced then calls an exchange instead of the round. The others learn of it when their round fails
to match that call, so a training without loads sends no extra message.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import Any
from weakref import WeakSet

import torch
from torch import Tensor
from torch.nn import Module

from localsgd.arrays import Arena
from localsgd.comm import MismatchError
from localsgd.comm.support.log import log
from localsgd.comm.support.patches import Feature, Function
from localsgd.core.averager import ModelAverager
from localsgd.torch.adapter import adapter_of
from localsgd.torch.device import hand_back
from localsgd.torch.distributed import outside_modes
from localsgd.torch.model import local_of
from localsgd.torch.selecting import tensors_in

_LABEL = "a restart after load_state_dict() of the model, which all ranks must call"
_MODULE = "torch.nn.modules.module:Module"
_INTEGERS = {1: torch.int8, 2: torch.int16, 4: torch.int32, 8: torch.int64}

# Hooks on the model would stay on its copies and pickles, and the model may be unknown.
_LOADS = Feature(
    "noticing loaded weights",
    lost="outer momentum repeats a load_state_dict() of the model unless you call restart()",
)
_WATCHING: WeakSet[LoadedWeights] = WeakSet()


@_LOADS.patch(_MODULE, "state_dict")
def _state_dict(original: Function, module: Module, *arguments: Any, **named: Any) -> Any:
    # The program may overwrite the weights for a while, and then load this backup. Only a
    # submodule is called with a prefix.
    if not named.get("prefix"):
        for watch in _watches_of(module):
            watch.remember_weights()
    return original(module, *arguments, **named)


@_LOADS.patch(_MODULE, "load_state_dict")
def _load_state_dict(original: Function, module: Module, *arguments: Any, **named: Any) -> Any:
    for watch in _watches_of(module):
        watch.note_load()
    return original(module, *arguments, **named)


def _watches_of(module: Module) -> list[LoadedWeights]:
    if torch.compiler.is_compiling():
        return []
    # Workers that are threads may create their trainings meanwhile.
    watches = filter(None, (entry() for entry in _WATCHING.data.copy()))  # type: ignore[attr-defined]
    return [watch for watch in watches if watch.trains(module)]


class LoadedWeights:
    """Watches the loads of one training's parameters, and runs its rounds and flushes.

    Attributes:
        is_resuming: whether the optimizer was loaded since the last step, so that loaded weights
            belong to its state.
    """

    def __init__(self, averager: ModelAverager, optim: Any) -> None:
        self._averager = averager
        self._optim = optim
        self.is_resuming = False
        self._was_replaced = False
        # The checksums of the weights, if the program has read or loaded them since the last step.
        self._before: dict[int, Tensor] | None = None
        self._has_load = False
        self._has_logged = False
        _LOADS.use()
        _WATCHING.add(self)

    # Nothing here is collective

    def trains(self, module: Module) -> bool:
        own = {id(param) for param in tensors_in(self._optim.param_groups)}
        return any(id(param) in own for param in module.parameters())

    def remember_weights(self) -> None:
        if (
            self._before is None
            and self._averager.rule.trained.has_started
            and not self.is_resuming
        ):
            self._before = self._checksums()

    def note_load(self) -> None:
        self.remember_weights()
        self._has_load = self._before is not None

    @property
    def are_replaced(self) -> bool:
        """Whether loads have changed this rank's weights since the last round."""
        if self._was_replaced or self._before is None or not self._has_load:
            return self._was_replaced
        now = self._checksums()
        common = now.keys() & self._before.keys()
        return any(int(now[key]) != int(self._before[key]) for key in common)

    def settle(self) -> None:
        """Call it before a step or a round changes the weights."""
        if self._before is not None:
            self.reset(are_replaced=self.are_replaced)
        self.is_resuming = False

    def reset(self, *, are_replaced: bool = False) -> None:
        self._was_replaced = are_replaced
        self._before = None
        self._has_load = False

    @outside_modes()
    def _checksums(self) -> dict[int, Tensor]:
        """They stay on the devices, so that ``state_dict()`` does not wait for these."""
        params = tensors_in(self._optim.param_groups)
        return {id(param): checksum_of(param) for param in params if param.requires_grad}

    # The averager's calls; collective if a round is due

    def count_step(
        self, arenas: Sequence[Arena], count: Callable[[], bool], *, is_due: bool
    ) -> bool:
        self.settle()
        averager = self._averager
        if self._was_replaced and not averager.rule.is_collective:
            raise ValueError(
                "asynchronous training cannot continue from weights that load_state_dict() has "
                "replaced: load the optimizer's state too, or start a new training from them"
            )
        if (
            not is_due
            or not averager.rule.is_collective
            or averager.rule.next_group() is not averager.comm
        ):
            return count()
        if self._was_replaced:
            with suppress(MismatchError):
                averager.comm.collect_ranks(None, label=_LABEL)
        else:
            try:
                return count()
            except MismatchError as error:
                if _LABEL not in str(error):
                    raise
        self._restart_if_replaced(f"{_LABEL}, before the round after step {averager.step + 1}")
        return count()

    def flush(self, arenas: Sequence[Arena], flush: Callable[[], bool]) -> bool:
        self.settle()
        if self._averager.rule.is_collective:
            self._restart_if_replaced(f"flush after step {self._averager.step}")
        return flush()

    def _restart_if_replaced(self, label: str) -> None:
        """Begins again from the mean of the workers that have loaded weights, if any have."""
        averager = self._averager
        comm = averager.comm
        with averager.rule.policy.communicating():
            replaced = comm.collect_ranks(self._was_replaced, label=label)
        if not any(replaced):
            return
        weight = float(any(replaced[rank] for rank in comm.ranks_of(comm.rank)))
        arenas = adapter_of(averager).placement.arenas
        averager.rule.reset()
        averager.rule.rounds.average(comm, arenas, weight, "loaded weights")
        averager.rule.continue_with(arenas, by_name=False)
        hand_back()
        self.reset()
        if comm.rank == comm.part == 0 and not self._has_logged:
            log.info("load_state_dict() has changed the model, so outer momentum starts again")
        self._has_logged = True


def checksum_of(tensor: Tensor) -> Tensor:
    """The sum of the bits of all elements; it needs no copy."""
    values = local_of(tensor).detach()
    if values.is_complex():
        values = torch.view_as_real(values.resolve_conj())
    dtype = _INTEGERS[values.itemsize]
    return values.view(dtype).sum(dtype=dtype)
