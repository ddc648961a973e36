"""``Member``: tells an ``AutoSGD`` about the others of its worker, which share its link."""

from __future__ import annotations

from collections.abc import Sequence
from itertools import count
from typing import NamedTuple
from weakref import WeakKeyDictionary, WeakSet

from localsgd.auto.rule import Inner
from localsgd.comm.contract import Communicator

_MEMBERS: WeakKeyDictionary[Communicator, WeakSet[Member]] = WeakKeyDictionary()
_TICKS = count()


class Company(NamedTuple):
    """The other optimizers that are in use.

    Attributes:
        nbytes: the size of their parameters.
        is_game: whether they may be opponents, as in a GAN. False if one of them is Muon.
    """

    nbytes: int = 0
    is_game: bool = False

    @classmethod
    def of(cls, ranks: Sequence[Sequence[int]]) -> Company:
        """The same on all ranks, from what each has found."""
        nbytes, is_game = max(map(tuple, ranks))
        return cls(nbytes, bool(is_game))


class Member:
    """One optimizer.

    Attributes:
        nbytes: the size of its parameters, as far as it is known.
    """

    def __init__(self, comm: Communicator, inner: Inner) -> None:
        self._comm, self._inner, self.nbytes = comm, inner, 0
        self._stepped: int | None = None
        self._asked = next(_TICKS)
        _MEMBERS.setdefault(comm, WeakSet()).add(self)

    def count_step(self) -> None:
        self._stepped = next(_TICKS)

    def company(self, *, with_new: bool) -> Company:
        """Those that have stepped since the last call; ``with_new`` adds those that never have."""
        others = [
            it
            for it in _MEMBERS.get(self._comm, ())
            if it is not self and (with_new if it._stepped is None else it._stepped > self._asked)
        ]
        self._asked = next(_TICKS)
        has_muon = any(it._inner == "muon" for it in (self, *others))
        return Company(sum(it.nbytes for it in others), bool(others) and not has_muon)
