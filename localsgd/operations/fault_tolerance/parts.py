"""Parts of a training that must follow the group of workers: samplers, schedulers, checkpoints.

They depend on the group, or have a state that a worker takes over when it joins. A worker joins
during a training step of the others. After this step the others may step their schedulers; the new
worker misses this and catches up later.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any, Protocol, runtime_checkable
from weakref import ref

from localsgd.comm.communicator import Communicator
from localsgd.core.protocols import Stateful
from localsgd.data.dependents import dependents
from localsgd.operations.checkpoint import Checkpoints


@runtime_checkable
class Regrouping(Protocol):
    """An object that depends on the group of workers."""

    def regroup(self) -> None:
        """Adapts to the current group. Collective in classes that say so."""


class Parts:
    """The parts of a training that workers may leave and join."""

    def __init__(self, given: Sequence[object], owners: Sequence[object]) -> None:
        """
        Args:
            given: the parts that the program passes.
            owners: objects whose dependents are parts, too.

        Raises:
            TypeError: for a part with neither ``regroup`` nor a state.
        """
        for part in given:
            if not isinstance(part, Regrouping | Stateful):
                raise TypeError(
                    "parts must have regroup(), as Checkpoints have, or state_dict() and "
                    f"load_state_dict(), got {part!r}"
                )
        self._known, self._owners = [*map(_reference, given)], [*map(ref, owners)]

    @property
    def _all(self) -> list[Any]:
        """The parts, with None for those that the program has dropped."""
        return [part() for part in self._known]

    def include_dependents(self) -> None:
        """Adds all dependents that exist now."""
        for part in dependents(*(owner() for owner in self._owners)):
            if all(part is not known for known in self._all):
                self._known.append(_reference(part))

    def words(self) -> list[str]:
        """Descriptions that must be equal on a worker that joins."""
        return [f"{type(part).__name__} made before Survival" for part in self._all]

    def following(self) -> list[Any]:
        """The parts whose ``after(step)`` all workers call after every step, as Checkpoints."""
        return [part for part in self._all if hasattr(part, "after")]

    def regroup(self) -> None:
        """Adapts all parts to the current group. Collective."""
        for part in self._all:
            if isinstance(part, Regrouping):
                part.regroup()

    def states(self) -> list[dict[str, Any] | None]:
        """The states that a joining worker takes over."""
        return [part.state_dict() if isinstance(part, Stateful) else None for part in self._all]

    def take_over(self, states: Sequence[dict[str, Any] | None], step: int) -> None:
        """Loads the ``states`` of another worker, which is in this training step."""
        for part, state in zip(self._all, states, strict=True):
            if state is None:
                continue
            if hasattr(part, "take_over"):
                # It takes over a part of the state only.
                part.take_over(state)
            elif isinstance(part, Stateful):
                part.load_state_dict(state)
                if 0 < _stepped(part) == step - 1:
                    # The others step it after every training step, so also after this one.
                    _step_until(part, step)

    def catch_up(self, comm: Communicator) -> None:
        """Steps schedulers as often as rank 0 has done. Collective."""
        counts = comm.collect([_stepped(part) for part in self._all])[0]
        for part, count in zip(self._all, counts, strict=True):
            _step_until(part, count)


def _reference(part: object) -> Callable[[], Any]:
    """Checkpoints and schedulers refer to the training, so it must not keep them alive."""
    return ref(part) if isinstance(part, Checkpoints) or _stepped(part) >= 0 else lambda: part


def _stepped(part: Any) -> int:
    """How often a scheduler of this library or of torch was stepped; -1 for other objects."""
    # ReduceLROnPlateau needs a metric for a step, which only the program has.
    if hasattr(part, "num_bad_epochs"):
        return -1
    # ChainedScheduler leaves the counting to its members.
    if not hasattr(part, "last_epoch") and (members := getattr(part, "_schedulers", None)):
        return _stepped(members[0])
    return int(getattr(part, "last_step", getattr(part, "last_epoch", -1)))


def _step_until(part: Any, count: int) -> None:
    while 0 <= _stepped(part) < count:
        part.step()
