"""The parts of a ``PostLocalSGDOptimizer``: their interfaces, and how they are loaded together."""

from __future__ import annotations

import warnings
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import Future
from functools import partial
from typing import Any, Protocol, runtime_checkable

from localsgd.arrays import Arena, Subset
from localsgd.arrays.resizing import Resizing, SavedStates
from localsgd.checks import agreed_beside, caller_level, checked_count
from localsgd.comm import NON_MEMBER
from localsgd.comm.communicator import Communicator
from localsgd.core.rule import Rule
from localsgd.store.borrowing import without_copies


@runtime_checkable
class InnerOptimizer(Protocol):
    """The optimizer that takes the local steps, from ``localsgd.optim`` or compatible with it."""

    @property
    def arenas(self) -> Sequence[Arena]:
        """The arenas that hold the parameters."""

    @property
    def param_groups(self) -> list[dict[str, Any]]:
        """The parameter groups, with the names of the parameters as ``"params"``."""

    @property
    def state(self) -> Mapping[str, Any]:
        """The state of every parameter."""

    def step(self, closure: Callable[[], float] | None = None) -> float | None:
        """Takes one step; returns the loss that ``closure`` returned."""

    def zero_grad(self) -> None:
        """Sets the gradients to zero."""

    def add_param_group(self, param_group: Mapping[str, Any]) -> None:
        """Adds parameters to train."""

    def state_dict(self) -> dict[str, Any]:
        """A copy of groups and state."""

    def load_state_dict(self, state_dict: Mapping[str, Any]) -> object:
        """Loads groups and state, or raises and changes nothing."""


class ArrayOptimizer(Protocol):
    """An optimizer that the program has written for its own numpy arrays."""

    @property
    def param_groups(self) -> Sequence[Mapping[str, Any]]:
        """As in torch: ``[{"params": [w, b], "lr": 0.1}]``."""

    @property
    def step(self) -> Callable[..., Any]:
        """Takes one step, with any arguments."""


@runtime_checkable
class Averager(Protocol):
    """Averages after local steps: from ``localsgd.averagers`` or compatible with it."""

    step: int

    def average_parameters(self, params: Any) -> object:
        """Counts one local step; averages ``params``, a list of arenas or arrays, when due."""


@runtime_checkable
class Stateful(Protocol):
    """An object whose state can be saved and loaded."""

    def state_dict(self) -> dict[str, Any]: ...

    def load_state_dict(self, state_dict: Mapping[str, Any]) -> object: ...


@runtime_checkable
class Correcting(Protocol):
    """An inner optimizer that corrects its steps by what it learns in rounds, as SCAFFOLD's."""

    def count(self, averager: Any) -> None:
        """Called before the averager counts a step."""

    def center(self, comm: Communicator) -> None:
        """Called after the workers have changed. Collective."""


class Holder(Protocol):
    """Repeats rounds in which a worker was lost (``localsgd.operations.fault_tolerance``)."""

    def hold[T](self, work: Callable[[], T]) -> T:
        """Returns what ``work`` returns. If a worker is lost meanwhile, restores the state and
        repeats it.
        """

    def welcome(self) -> None:
        """Lets waiting workers join, after a round of all workers."""


def trained_by(optim: InnerOptimizer) -> list[Subset]:
    """For each arena of an optimizer, the parameters that its groups train."""
    names = {name for group in optim.param_groups for name in group["params"]}
    return [
        Subset(arena, tuple(name for name in arena.names if name in names))
        for arena in optim.arenas
    ]


def resized(saved: SavedStates, parts: Mapping[str, object]) -> dict[str, Any]:
    """This rank's state, from a training saved with another number or layout of ranks. Collective.

    Args:
        parts: the objects that may define how their state is converted, by the key of their entry;
            the key "" stands for the whole state dict.
    """
    # The optimizer's state of a worker with NaN would spoil the rank that takes it over.
    of_optimizer = saved.finite(saved.own.keys() & {"state"})
    state = dict(of_optimizer.own)
    for key, part in parts.items():
        if isinstance(part, Resizing) and (not key or key in state):
            found = part.resized_state(saved.at(key) if key else of_optimizer)
            state.update({key: found} if key else found)
    return state


def load_together(
    comm: Communicator,
    state_dict: Mapping[str, Any],
    averager: Averager,
    parts: Mapping[str, Stateful],
    hold: Callable[[Callable[[], object]], object] = lambda work: work(),
    *,
    has_rate: bool,
) -> None:
    """Loads every part's entry, and the averager with its step. Collective.

    Either all parts on all ranks load it, or nothing changes anywhere.

    Args:
        comm: the ranks that load.
        state_dict: the saved state, with the step as ``"step"``. ``"averager"`` may be missing.
        averager: the averager.
        parts: the other objects to load, by the key of their entry; the key "" stands for the whole
            state dict.
        hold: runs a collective, again if a worker is lost in it.
        has_rate: whether the step sets the learning rate, so that it must not be missing.

    Warns:
        UserWarning: if there is no step, which is then set to 0.

    Raises:
        TypeError, ValueError: if an entry is missing or does not fit.
        MismatchError: on every rank, if steps differ or loading failed on another rank.
    """
    undo: list[Callable[[], object]] = []

    def prepare() -> int:
        if not isinstance(state_dict, Mapping):
            raise TypeError(f"state_dict must be a mapping, got {state_dict!r}")
        if has_rate and "step" not in state_dict:
            raise ValueError(
                "rate= needs the step, got a state dict without one, as that of a plain optimizer: "
                'load {**state_dict, "step": n} to continue after n steps, or with 0 to begin again'
            )
        step = checked_count("step", state_dict.get("step", 0), at_least=0)
        entries = dict(parts)
        if isinstance(averager, Stateful) and "averager" in state_dict:
            entries["averager"] = averager
        for key, part in entries.items():
            if key and key not in state_dict:
                raise ValueError(f"state_dict must have {key!r}, got {list(state_dict)}")
            previous = without_copies(part.state_dict)
            part.load_state_dict(state_dict[key] if key else state_dict)
            undo.append(partial(part.load_state_dict, previous))
        if isinstance(averager, Stateful) and "averager" not in state_dict and averager.step:
            # Its anchor does not belong to the model that is loaded with this state.
            previous = averager.state_dict()
            getattr(averager, "reset", lambda: None)()
            undo.append(partial(averager.load_state_dict, previous))
        undo.append(partial(setattr, averager, "step", averager.step))
        averager.step = step
        return step

    # Workers of asynchronous training have their own steps.
    rule = getattr(averager, "rule", None)
    meets = not isinstance(rule, Rule) or rule.is_collective
    # Only the comparison is repeated, since the state may not fit fewer workers.
    loaded = Future[int]()
    try:
        loaded.set_result(prepare())
    except Exception as error:
        loaded.set_exception(error)

    def compare() -> object:
        return agreed_beside(
            comm,
            "state dicts",
            loaded.result,
            lambda step: [f"step {step}"] * meets,
            lambda _: (),
            by_part=False,
            label="load_state_dict(), which all ranks must call",
        )

    try:
        if comm is NON_MEMBER:
            loaded.result()
        else:
            hold(compare)
    except BaseException:
        for put_back in reversed(undo):
            put_back()
        raise
    if "averager" not in state_dict and isinstance(rule, Rule):
        rule.start_period()
    if "step" not in state_dict:
        warnings.warn(
            "Loaded state dict does not contain a step counter for an averager. "
            "Setting step counter to 0.",
            stacklevel=caller_level(),
        )
