"""What a round does to the state of inner optimizers: keep it, average it, or reset it.

Workers may have skipped steps. After an average, all continue with the largest step count of any
worker. A small reduction first finds out which state exists, before anything changes.

Sources: torch keeps the state local; Yu et al. (arXiv 1905.03817) average momentum; Wang et al.,
SlowMo (arXiv 1910.00643), section 2, compare all three; Iacob et al., DES-LOC (arXiv 2505.22549),
use a schedule for every part of the state.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping, Sequence
from functools import partial
from typing import Any, Literal, Protocol, runtime_checkable

import numpy as np

from localsgd.arrays import Buffers, weight_of_finite
from localsgd.checks import agreed_among, words_of
from localsgd.comm.communicator import Array, Communicator, address_of, as_bytes
from localsgd.comm.dtypes import all_finite
from localsgd.core.averager import ModelAverager
from localsgd.core.companions import Companion, Scheduled
from localsgd.core.deciding import is_fixed
from localsgd.core.guard import Guard
from localsgd.core.options.gradient_stage import GradientStage
from localsgd.core.protocols import InnerOptimizer
from localsgd.core.schedules import Schedule
from localsgd.lr import Rate
from localsgd.optim import Group, Optimizer
from localsgd.store import weakly

type Policy = Literal["local", "mean", "reset"]
# One policy for all of the state, or a schedule for each part that is averaged.
type State = Policy | Mapping[str, Schedule]
POLICIES: tuple[Policy, ...] = ("local", "mean", "reset")

_KINDS = {"gradients": GradientStage, "buffers": Buffers, "rate": Rate}
_NOTHING = np.iinfo(np.int64).min


class StatePart(Protocol):
    """The part of an optimizer's state that belongs to one parameter."""

    @property
    def name(self) -> str:
        """Its name in messages, equal on all ranks."""

    @property
    def steps(self) -> int:
        """The number of steps that this state has counted; 0 if it does not count any."""

    @steps.setter
    def steps(self, steps: int) -> None: ...

    @property
    def exists(self) -> bool:
        """Whether the optimizer has this state already."""

    def make(self) -> None:
        """Creates missing state as zeros."""

    def buffers(self) -> Sequence[Array]:
        """The state's arrays, one-dimensional and contiguous, in the same order on all ranks."""


class MeanState:
    """Gives all workers the mean of their optimizers' state in a round.

        state = Σ weight · state / Σ weight

    All continue with the largest step count. A worker of weight 0 gets the mean too, even if it has
    no state yet. If no worker has any state, none is created.
    """

    # Resets the optimizer's state.
    reset: Callable[[], None] | None = None

    def __init__(self, parts: Callable[[], Sequence[StatePart]]) -> None:
        """
        Args:
            parts: returns the current parts of the state, equal on all ranks.
        """
        self._parts = weakly(parts)
        self._joining: list[tuple[StatePart, int]] = []

    @property
    def words(self) -> str:
        return f"mean state of {'; '.join(part.name for part in self._parts())}"

    def ready(self, group: Communicator, weight: float | None) -> None:
        """Finds out which parts exist on any worker, and their largest step count."""
        parts, gives = self._parts(), weight is None or weight > 0
        found = np.full((len(parts), 2), _NOTHING)
        if gives and parts:
            found[:] = [[part.exists, part.steps] for part in parts]
        group.allreduce(found.reshape(-1), "max", label=self.words)
        self._joining = [
            (part, steps)
            for part, (exists, steps) in zip(parts, found.tolist(), strict=True)
            if exists == 1
        ]

    def withdraw(self) -> None:
        """A worker that is left out must also lose the state that the others do not have."""
        if self.reset is not None:
            self.reset()

    def join(self, group: Communicator, weight: float | None) -> None:
        buffers: list[Array] = []
        for part, steps in self._joining:
            part.make()
            part.steps = steps
            buffers.extend(part.buffers())
        is_finite = weight == 0 or all(all_finite(buffer) for buffer in buffers)
        weight = weight_of_finite(group, weight, is_finite, "optimizer state")
        for buffer in _neighbours_as_one(buffers):
            group.allreduce(buffer, "mean", weight=weight, label="state")


class ResetState:
    """Resets the optimizers' state in a round, as if they had not taken a step yet."""

    words = "reset state"

    def __init__(self, reset: Callable[[], None]) -> None:
        self._reset = reset

    def ready(self, group: Communicator, weight: float | None) -> None:
        pass

    def join(self, group: Communicator, weight: float | None) -> None:
        self._reset()


@runtime_checkable
class Resettable(Protocol):
    """An optimizer that can reset its state."""

    def reset_state(self) -> None:
        """Deletes all state, as before the first step."""


class ParameterState:
    """One entry of a parameter's state, such as ``exp_avg``, in ``localsgd.optim``."""

    def __init__(self, optim: Optimizer, group: Group, param: str, key: str) -> None:
        self._optim, self._group, self._param, self._key = optim, group, param, key
        self.name = f"{type(optim).__name__} ({key}) of parameter {param!r}"

    @property
    def steps(self) -> int:
        return int(self._state.get("step", 0))

    @steps.setter
    def steps(self, steps: int) -> None:
        if self._optim.counts_steps:
            self._optim.state[self._param]["step"] = np.array(steps)

    @property
    def exists(self) -> bool:
        return self._key in self._state

    def make(self) -> None:
        self._optim.make_state(self._group, self._param, [self._key])

    def buffers(self) -> Sequence[Array]:
        return [self._state[self._key].reshape(-1)]

    @property
    def _state(self) -> Mapping[str, Array]:
        return self._optim.state.get(self._param, {})


class OptimizerState(MeanState):
    """Averages the state of an optimizer of ``localsgd.optim``, including groups added later."""

    def __init__(self, optim: Optimizer, key: str | None = None) -> None:
        """Collective: moves the state to memory in which workers reduce it in one pass.

        Args:
            key: the only entry of the state that is averaged; None means all.
        """
        super().__init__(self._parts_now)
        self._optim, self._key = optim, key
        optim.reserve_state()

    @property
    def words(self) -> str:
        part = "" if self._key is None else f" ({self._key})"
        return f"mean state of {type(self._optim).__name__}{part}"

    def _parts_now(self) -> list[ParameterState]:
        """The parts in the order of memory, so that adjacent ones are averaged in one pass."""
        optim = self._optim
        group_of = {name: group for group in optim.param_groups for name in group["params"]}
        return [
            ParameterState(optim, group_of[name], name, key)
            for key in optim.state_keys
            if self._key in (None, key)
            for arena in optim.arenas
            for name in arena.names
            if name in group_of and key in optim.kept(group_of[name])
        ]


def _neighbours_as_one(buffers: Sequence[Array]) -> list[Array]:
    """The same memory in as few arrays as possible: adjacent buffers become one."""
    found: list[Array] = []
    # numpy places empty views at the beginning of the array that they belong to.
    for buffer in (buffer for buffer in buffers if buffer.size):
        last = found[-1] if found else buffer
        end, root = address_of(last) + last.nbytes, buffer.base
        follows = address_of(buffer) == end and last.dtype == buffer.dtype
        if found and follows and root is not None and root is last.base:
            begin = address_of(last) - address_of(root)
            both = as_bytes(root)[begin : begin + last.nbytes + buffer.nbytes]
            found[-1] = both.view(buffer.dtype)
        else:
            found.append(buffer)
    return found


def averaged_keys(optim: object) -> set[str]:
    """The entries of an optimizer's state, which can be averaged.

    Raises:
        TypeError, ValueError: if they cannot.
    """
    if not isinstance(optim, Optimizer):
        raise TypeError(f"state 'mean' must have an optimizer of localsgd.optim, got {optim!r}")
    if not optim.means_state:
        raise ValueError(
            "state 'mean' must have an optimizer whose state can be averaged, got "
            f"{type(optim).__name__}: use 'local' or 'reset'"
        )
    return {key for group in optim.param_groups for key in optim.kept(group)}


def check_policy(policy: object, averaged: Callable[[], Collection[str]]) -> None:
    """Checks that a policy is valid and suits an optimizer.

    Args:
        averaged: returns the entries of the state, or raises an error if they have no mean.

    Raises:
        ValueError: for an unknown policy, or a key that the state does not have.
        TypeError: for a key whose value is not a schedule.
    """
    if not isinstance(policy, Mapping):
        if policy not in POLICIES:
            raise ValueError(f"state must be one of {', '.join(POLICIES)}, got {policy!r}")
        if policy == "mean":
            averaged()
        return
    kept = averaged()
    for key, schedule in policy.items():
        if key not in kept:
            raise ValueError(f"state must have keys of {sorted(kept)}, got {key!r}")
        if not is_fixed(schedule):
            raise TypeError(
                f"state[{key!r}] must be a schedule such as every(48), got {schedule!r}"
            )


def lines_of_policy(policy: State) -> list[str]:
    """A valid policy as text, which must be equal on all ranks."""
    if isinstance(policy, Mapping):
        return [f"state[{key!r}]={words_of(policy[key])}" for key in sorted(policy)]
    return [f"state={policy!r}"]


def may_reset(policy: State, guard: Guard) -> bool:
    """Whether rounds may reset an optimizer's state, as that of a worker that they leave out.

    Raises:
        ValueError: for a policy that would leave such a worker with some of its own state.
    """
    leaves_out = guard.not_finite == "leave out"
    if leaves_out and isinstance(policy, Mapping):
        raise ValueError(
            "state must be 'local', 'mean' or 'reset' if a guard leaves workers out, got "
            f"{policy!r}"
        )
    return policy == "reset" or (leaves_out and policy == "local")


def state_companions(
    policy: State, mean: Callable[[str | None], MeanState], reset: Callable[[], None]
) -> list[Companion]:
    """What a valid policy adds to a round; nothing for "local".

    Args:
        mean: makes what averages an entry of the state; None means all of them.
        reset: resets the state.
    """
    if isinstance(policy, Mapping):
        return [Scheduled(mean(key), policy[key]) for key in sorted(policy)]
    if policy == "mean":
        whole = mean(None)
        whole.reset = reset
        return [whole]
    return [ResetState(reset)] if policy == "reset" else []


def companions(
    averager: ModelAverager,
    optim: InnerOptimizer,
    state: State,
    gradients: GradientStage | None,
    buffers: Buffers | None,
    rate: Rate | None,
) -> list[Companion]:
    """What a round averages in addition to the parameters: optimizer state and buffers.

    Collective among the averager's workers. All must call it, even without options.

    Raises:
        TypeError, ValueError, MismatchError: as ``PostLocalSGDOptimizer``.
    """
    comm = averager.comm
    given = {"gradients": gradients, "buffers": buffers, "rate": rate}

    def prepare() -> list[str]:
        check_policy(state, partial(averaged_keys, optim))
        if may_reset(state, averager.rule.guard) and not isinstance(optim, Resettable):
            raise TypeError(
                "optim must have reset_state if state is 'reset' or a guard leaves workers out, "
                f"got {optim!r}"
            )
        for name, option in given.items():
            if option is not None and not isinstance(option, _KINDS[name]):
                hint = ": use lr.from_function" if name == "rate" and callable(option) else ""
                raise TypeError(f"{name} must be a {_KINDS[name].__name__}, got {option!r}{hint}")
        if buffers is not None:
            buffers.require_workers(comm)
        if gradients is not None and gradients.comm is not comm:
            raise ValueError(
                "gradients must be averaged among the averager's workers, got "
                f"{gradients.comm!r} and {comm!r}: pass comm=averager.comm to GradientStage"
            )
        if gradients is not None and gradients.after == "host" and not averager.rule.is_collective:
            raise ValueError(
                "asynchronous training cannot average gradients, since workers take different "
                f"numbers of steps, got gradients={gradients!r}"
            )
        words = [f"{name}={words_of(option)}" for name, option in given.items()]
        return [*lines_of_policy(state), *words]

    agreed_among(comm, "options", prepare, lambda lines: lines, by_part=True)
    # type: ``prepare`` has checked that it has what is needed
    local: Any = optim
    along = state_companions(state, partial(OptimizerState, local), lambda: local.reset_state())
    return along if buffers is None else [*along, buffers]
