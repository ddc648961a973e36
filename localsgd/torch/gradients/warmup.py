"""``HookWarmup``: keeps the warm-up of DDP's hook in step with that of an optimizer's averager."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any
from weakref import WeakSet

from torch.distributed.algorithms.ddp_comm_hooks.post_localSGD_hook import PostLocalSGDState

from localsgd.comm import Traffic
from localsgd.core.averager import ModelAverager
from localsgd.torch.gradients.wrappers import OwnWrappers

_ALL: WeakSet[HookWarmup] = WeakSet()


def all_warmups() -> list[HookWarmup]:
    # Workers that are threads may create their trainings meanwhile.
    return [*filter(None, (entry() for entry in _ALL.data.copy()))]  # type: ignore[attr-defined]


class HookWarmup:
    """Saves and loads how many passes the hooks of a training's model have counted."""

    def __init__(self, averager: Any, wrappers: OwnWrappers) -> None:
        self._averager = averager
        self._wrappers = wrappers
        # A loaded step with its counts, until the program has registered a hook.
        self._loaded: tuple[int, Sequence[int]] | None = None
        _ALL.add(self)

    def states(self, *, seeks_again: bool = False) -> list[Any]:
        """Those of the hooks. It gives them the counts that were loaded before they existed."""
        wrappers = self._wrappers.find(seeks_again=seeks_again)
        states = [state for ddp in wrappers for state in hook_states(ddp)]
        if states and self._loaded is not None:
            step, counts = self._loaded
            self._loaded = None
            for index, state in enumerate(states):
                if len(counts) == len(states):
                    state.iter = counts[index]
                else:
                    # torch saves no count. Each step has had at least one pass.
                    state.iter = max(state.iter, min(step, state.start_localSGD_iter))
        return states

    def counts(self) -> list[int]:
        """What a state dict needs; empty without a hook."""
        counts = [state.iter for state in self.states()]
        return counts if self._loaded is None else [*self._loaded[1]]

    def load(self, counts: Sequence[int]) -> None:
        """Call it after the averager was loaded."""
        self._loaded = self._averager.step, counts
        self.states()

    def count_traffic(self, traffic: Traffic) -> None:
        """Adds an average of the hook to the training's metrics and telemetry."""
        if isinstance(self._averager, ModelAverager):
            self._averager.rule.rounds.gradient_traffic += traffic

    def lasts(self, most_steps: int) -> bool:
        """Whether the next step is in the averager's warm-up, and among the first ones."""
        schedule = getattr(self._averager, "schedule", self._averager)
        return bool(self._averager.step < min(most_steps, getattr(schedule, "warmup_steps", 0)))


def hook_states(ddp: Any) -> list[Any]:
    """The states of ``post_localSGD_hook`` in a DDP wrapper; they may be those of torch."""
    return [state for _, state in ddp._comm_hooks if isinstance(state, PostLocalSGDState)]
