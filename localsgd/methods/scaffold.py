"""SCAFFOLD: corrects local steps for differences between the workers' data."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import Any, ClassVar, NoReturn, Unpack

import numpy as np

from localsgd.arrays import Arena
from localsgd.arrays.resizing import SavedStates
from localsgd.checks import agreed_among, checked_number, from_npz
from localsgd.comm.communicator import Array, Communicator
from localsgd.core.averager import ModelAverager
from localsgd.core.guard import Guard
from localsgd.core.protocols import InnerOptimizer, trained_by
from localsgd.core.schedules import Schedule
from localsgd.methods.control_variates import Controlled, check_plain
from localsgd.methods.method import (
    Keywords,
    LocalOptimizer,
    Method,
    Options,
    periodic,
    require_exact,
)
from localsgd.optim import SGD
from localsgd.store import current_entry

_CONTROL = "control"


class ControlledArrays(Controlled):
    """``Controlled`` for an optimizer of ``localsgd.optim``, with a control for every arena."""

    def __init__(self, optim: Any) -> None:
        if not isinstance(optim, InnerOptimizer):
            raise TypeError(f"optim must be an optimizer of localsgd.optim, got {optim!r}")
        super().__init__(optim)
        self._controls: Sequence[Array] = [np.zeros_like(arena.flat) for arena in optim.arenas]

    @property
    def arenas(self) -> Sequence[Arena]:
        arenas: Sequence[Arena] = self._optim.arenas
        return arenas

    def add_param_group(self, param_group: Mapping[str, Any]) -> None:
        super().add_param_group(param_group)
        added = self.arenas[len(self._controls) :]
        self._controls = [*self._controls, *(np.zeros_like(arena.flat) for arena in added)]

    @property
    def added(self) -> Any:
        """As ``localsgd.optim.Optimizer.added``."""
        return self._optim.added

    @added.setter
    def added(self, added: Any) -> None:
        self._optim.added = added
        self._controls = self._controls[: len(self.arenas)]

    def checked_groups(self) -> object:
        if not isinstance(self._optim, SGD):
            raise TypeError(f"SCAFFOLD must have an optim.SGD, got {self._optim!r}")
        checked = self._optim.checked_groups()
        check_plain(self.param_groups)
        return checked

    def step(self, closure: Callable[[], float] | None = None) -> float | None:
        self.checked_groups()
        loss = None if closure is None else closure()
        for arena, control in zip(self.arenas, self._controls, strict=True):
            arena.grad.flat[...] -= control
        self._optim.step()
        return loss

    def state_dict(self) -> dict[str, Any]:
        """The optimizer's state dict with this worker's control variates."""
        control = {
            "values": [values.copy() for values in self._controls],
            "sum_of_rates": self.sum_of_rates,
        }
        return {**self._optim.state_dict(), _CONTROL: control}

    def resized_state(self, saved: SavedStates) -> dict[str, Any]:
        """One rank's saved state; another number of ranks resets the control variates."""
        state = dict(saved.own)
        if not saved.same_size:
            zeros = [np.zeros_like(values) for values in state[_CONTROL]["values"]]
            state[_CONTROL] = {"values": zeros, "sum_of_rates": 0.0}
        return state

    def load_state_dict(self, state_dict: Mapping[str, Any]) -> None:
        state_dict = from_npz(state_dict)
        saved = current_entry(state_dict, _CONTROL).get(_CONTROL)
        if saved is None and "averager" not in state_dict:
            # The state dict of a plain optimizer.
            saved = {"values": [*map(np.zeros_like, self._controls)], "sum_of_rates": 0.0}
        if not isinstance(saved, Mapping) or not {"values", "sum_of_rates"} <= saved.keys():
            raise ValueError(
                f"SCAFFOLD's state dict must have {_CONTROL!r} with values and sum_of_rates, got "
                f"{saved if _CONTROL in state_dict else [*state_dict]}"
            )
        shapes = [values.shape for values in self._controls]
        if [np.shape(values) for values in saved["values"]] != shapes:
            raise ValueError(
                f"saved control variates must have shapes {shapes}, got "
                f"{[np.shape(values) for values in saved['values']]}"
            )
        sum_of_rates = checked_number("a saved sum_of_rates", saved["sum_of_rates"])
        self._optim.load_state_dict({k: v for k, v in state_dict.items() if k != _CONTROL})
        for mine, values in zip(self._controls, saved["values"], strict=True):
            mine[...] = values
        self.sum_of_rates = sum_of_rates

    def params(self) -> Sequence[Array]:
        return [arena.flat for arena in self.arenas]

    def controls(self) -> Sequence[Array]:
        return self._controls

    def replace_controls(self, controls: Sequence[Array]) -> None:
        """Uses these control variates, except for parameters that this optimizer does not train."""
        for arena, subset, control in zip(
            self.arenas, trained_by(self._optim), controls, strict=True
        ):
            for name in set(arena.names).difference(subset.names):
                control[arena.slice_of(name)] = 0
        self._controls = controls


class SCAFFOLD(Method):
    """Local SGD that corrects each worker's steps for the difference between the workers' data.

    Workers with different data reach the optimum of all, however long the period is. Rounds send as
    much as those of local SGD. A worker needs memory for one more copy of the model, and another
    during a round. Prefer float32, since float16 and bfloat16 also round the corrections.
    """

    _controlled_by: ClassVar[type[Controlled]] = ControlledArrays

    def __init__(
        self, optim: LocalOptimizer, period: int | Schedule, **options: Unpack[Options]
    ) -> None:
        """Collective.

        Args:
            optim: SGD without momentum and with one learning rate, which may change between steps;
                weight decay may differ between groups.
            period: steps per round, or a schedule.
            options: as in ``LocalSGD``; ``state`` must be "local".

        Raises:
            TypeError, ValueError, MismatchError: as ``LocalSGD``; also for other optimizers.
        """
        controlled = self._controlled_by(optim)

        def make(comm: Communicator, steps: Keywords, rounds: Keywords) -> ModelAverager:
            agreed_among(comm, "optimizers", lambda: check(rounds["guard"]), lambda _: [])
            require_exact(comm, "SCAFFOLD", rounds["compress"])
            made = periodic(period)(comm, steps, rounds)
            # The sum of all workers' control variates must stay zero.
            made.rule.state.shares_optimizer = True
            return made

        def check(guard: Guard | None) -> None:
            controlled.checked_groups()
            if options.get("state", "local") != "local":
                raise ValueError(f"SCAFFOLD must have state 'local', got {options['state']!r}")
            if guard is not None and guard.not_finite == "leave out":
                raise ValueError(f"SCAFFOLD cannot leave workers out of a round, got {guard=}")

        super().__init__(controlled, make, **options)
        self.along = [*self.along, controlled]

    def uneven(self) -> NoReturn:
        """Raises ValueError, since the control variates need equal weights."""
        raise ValueError(
            "uneven() does not work with SCAFFOLD, whose workers must have equal weights: let all "
            "take equally many steps, as with a ShardSampler"
        )
