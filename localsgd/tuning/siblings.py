"""Tells an ``AutoSGD`` about the others in its process, which share its link."""

from __future__ import annotations

from collections import deque
from collections.abc import Sequence
from itertools import count
from typing import NamedTuple
from weakref import WeakKeyDictionary, WeakSet

from localsgd.comm.communicator import Communicator
from localsgd.tuning.hyperparameters import Inner

_REGISTRY: WeakKeyDictionary[Communicator, WeakSet[Registration]] = WeakKeyDictionary()
_TICKS = count()
# An optimizer is in use if it has stepped during so many steps of another.
_RECENT_STEPS = 32


class Siblings(NamedTuple):
    """The other optimizers that are in use.

    Attributes:
        nbytes: the size of their parameters.
        is_game: whether they may be opponents, as in a GAN. False if one of them is Muon.
    """

    nbytes: int = 0
    is_game: bool = False

    @classmethod
    def of(cls, ranks: Sequence[Sequence[int]]) -> Siblings:
        """The same on all ranks, from what each has found."""
        nbytes, is_game = max(map(tuple, ranks))
        return cls(nbytes, bool(is_game))


class Registration:
    """Makes one optimizer known to the others of its communicator, while it exists.

    Attributes:
        nbytes: the size of its parameters, as far as it is known.
    """

    def __init__(self, comm: Communicator, inner: Inner) -> None:
        self._comm, self._inner, self.nbytes = comm, inner, 0
        self._stepped: int | None = None
        self._recent = deque([next(_TICKS)], maxlen=_RECENT_STEPS)
        _REGISTRY.setdefault(comm, WeakSet()).add(self)

    def count_step(self) -> None:
        self._stepped = next(_TICKS)
        self._recent.append(self._stepped)

    def siblings(self, *, with_new: bool) -> Siblings:
        """Those that have stepped recently; ``with_new`` adds those that never have."""
        others = [
            other
            for other in _REGISTRY.get(self._comm, ())
            if other is not self
            and (with_new if other._stepped is None else other._stepped > self._recent[0])
        ]
        has_muon = any(each._inner == "muon" for each in (self, *others))
        return Siblings(sum(other.nbytes for other in others), bool(others) and not has_muon)
