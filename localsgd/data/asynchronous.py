"""What samplers and random streams must know about asynchronous training of their workers.

Its workers are at different positions. A worker that joins continues at the position of the one
that admits it, whether it creates its samplers before the training or after it.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Protocol, runtime_checkable
from weakref import WeakKeyDictionary, ref

from localsgd.comm.communicator import Communicator
from localsgd.data.dependents import dependents


@runtime_checkable
class Joining(Protocol):
    """A sampler or random streams, which a joining worker continues."""

    def _state_for_joining(self) -> dict[str, Any]: ...

    def _join(self, state: Mapping[str, Any], worker: int, shard: int | None) -> bool:
        """Continues from the state of another worker, if it belongs to the same data."""


@dataclass
class _Arrival:
    states: list[Mapping[str, Any]]
    worker: int
    shard: int | None


_TRAININGS: WeakKeyDictionary[Communicator, ref[object]] = WeakKeyDictionary()
_ARRIVALS: WeakKeyDictionary[Communicator, _Arrival] = WeakKeyDictionary()


def mark_asynchronous(comm: Communicator, training: object) -> None:
    """Notes that these workers train asynchronously, as long as ``training`` exists."""
    _TRAININGS[comm] = ref(training)


def is_asynchronous(comm: Communicator) -> bool:
    """Whether these workers have an asynchronous training."""
    return comm in _TRAININGS and _TRAININGS[comm]() is not None


def states_for_joining(comm: Communicator) -> list[dict[str, Any]]:
    """The states of this worker's samplers and random streams, as JSON values."""
    return [part._state_for_joining() for part in dependents(comm) if isinstance(part, Joining)]


def arrive(
    comm: Communicator, states: Sequence[Mapping[str, Any]], worker: int, shard: int | None
) -> None:
    """Lets a worker that has joined continue from the ``states_for_joining`` of another one.

    Args:
        worker: its unique number.
        shard: the shard of the lost worker that it replaces; None if it is an additional worker.
    """
    _ARRIVALS[comm] = _Arrival([*states], worker, shard)
    for part in dependents(comm):
        if isinstance(part, Joining):
            catch_up(comm, part)


def catch_up(comm: Communicator, part: Joining) -> None:
    """Gives a part the first unused state that fits, if this worker has joined."""
    arrival = _ARRIVALS.get(comm)
    if arrival is not None:
        for state in arrival.states:
            if part._join(state, arrival.worker, arrival.shard):
                arrival.states.remove(state)
                return
