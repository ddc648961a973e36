"""``TrainedParameters``: the parameters of rounds, which the program may freeze or replace."""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping, Sequence
from typing import Any
from weakref import WeakKeyDictionary, ref

from localsgd.arrays import Arena, Arenas, as_arenas, without
from localsgd.arrays.borrowed import BorrowedArena
from localsgd.arrays.groups import groups_in, require_all_workers
from localsgd.arrays.trees import is_reordered
from localsgd.comm import NON_MEMBER
from localsgd.core.counting import Counting
from localsgd.core.kept_arrays import KeptArrays, Use
from localsgd.store import Entries, Parameters, Value

# Not in the objects, which can be copied and pickled.
_LAST_ARENAS: WeakKeyDictionary[TrainedParameters, list[ref[Arena]]] = WeakKeyDictionary()


class TrainedParameters:
    """The parameters to which an averager's arrays belong.

    Attributes:
        known: the parameters; None before training begins.
        frozen: the names in their arenas that rounds leave out, sorted.
        included: frozen parameters that stay in the rounds, since a loaded state of an earlier
            version has arrays for them.
        order: the names for which there are arrays, or for which a state was loaded.
        paths: where the wrapper finds each array of a program's optimizer, in the order in which
            it passes them; empty unless they are in dicts.
        made_without_comm: the averager's class if it has all workers by default; else None.
    """

    made_without_comm: str | None = None
    paths: Sequence[str] = ()

    def __init__(self, counting: Counting, arrays: KeptArrays) -> None:
        self._counting, self._arrays = counting, arrays
        self.known: Parameters | None = None
        self.frozen, self.order = list[str](), list[str]()
        self.included = list[str]()

    @property
    def has_started(self) -> bool:
        """Whether a step was counted, or there is a state that belongs to certain parameters."""
        return bool(self._counting.step or self.order)

    def of(self, params: Arenas) -> tuple[Arena, ...]:
        """The arenas, or their sections without frozen parameters."""
        known = self.known
        is_known = known is not None and params is known.whole and bool(params)
        arenas: Any = params if is_known else as_arenas(params)
        if known is not None and known.whole == arenas and known.frozen == self.frozen:
            return known.arenas
        if known is None:
            _LAST_ARENAS[self] = [*map(ref, arenas)]
        if self.made_without_comm is not None:
            for arena in arenas:
                if arena.owners is not self._counting.comm:
                    self.check_workers(arena)
        return without(arenas, self.frozen) if self.frozen else arenas

    @property
    def last_arenas(self) -> Sequence[Arena]:
        """The known ones, or else those of the last step, since a plain mean need not begin."""
        if self.known is not None:
            return self.known.whole
        arenas = (reference() for reference in _LAST_ARENAS.get(self, ()))
        return [arena for arena in arenas if arena is not None]

    def check_workers(self, params: object) -> None:
        """Raises ValueError if the default group would mix the models of smaller groups."""
        if self.made_without_comm is not None:
            require_all_workers(groups_in(params), self._counting.comm, self.made_without_comm)

    def are(self, params: Arenas, frozen: Collection[str] = ()) -> bool:
        """Whether training has begun with exactly these parameters."""
        known = self.known
        if known is None or not self._arrays.begun:
            return self._counting.comm is NON_MEMBER
        if params is not known.whole and as_arenas(params) != known.whole:
            return False
        return known.frozen == self.frozen == (self._left_out(frozen) if frozen else [])

    def has_other_order(self, state_dict: Mapping[str, Any]) -> bool:
        """Whether a state has the program's plain arrays in another order than they have now."""
        arenas = () if self.known is None else self.known.whole
        if not any(isinstance(arena, BorrowedArena) for arena in arenas):
            return False
        orders = {"order": self.order, "paths": self.paths}
        return any(is_reordered(names, state_dict.get(key, ())) for key, names in orders.items())

    def _left_out(self, frozen: Collection[str]) -> list[str]:
        if not frozen or not self._arrays.leaves_out_frozen:
            return []
        # Another freeze changes the arrays anyway, and then all are left out.
        return [] if {*frozen} <= {*self.included} and not self.frozen else sorted(frozen)

    def begin(self, params: Arenas) -> None:
        """As ``ModelAverager.begin``."""
        if self._counting.comm is not NON_MEMBER:
            parameters, arrays = Parameters(as_arenas(params), self.frozen), self._arrays
            self.check_workers(parameters.whole)
            if self.known is None:
                arrays.check_parameters(parameters.whole)
            if arrays.begun:
                arrays.counts.missed, self.order = {}, []
            order = parameters.checked_order(self.order)
            if self.order and len(order) != len(self.order):
                # The shards of some ranks may still have their saved lengths.
                arrays.require_fit(parameters.arenas)
            arrays.begin(parameters.arenas)
            self.known, self.order = parameters, order

    def begin_alone(self, frozen: list[str]) -> None:
        """In a joining worker, leaves out what the others have frozen."""
        if self.known is not None and frozen != self.known.frozen:
            self.known = Parameters(self.known.whole, frozen)
            self._arrays.begin_alone(self.known)

    def reset(self) -> None:
        """As ``ModelAverager.reset``."""
        self._arrays.clear()
        self.order, self.included = [], []
        if not self._arrays.are_needed:
            self.known = None

    def continue_with(
        self,
        params: Arenas,
        frozen: Collection[str],
        begin: Callable[[Sequence[Arena]], None],
        *,
        by_name: bool,
    ) -> None:
        """As ``ModelAverager.continue_with``; ``begin`` is that of the averager."""
        if self.included:
            stay = not self._left_out(frozen)
            self.included = [name for name in self.included if stay and name in frozen]
        if self._counting.comm is NON_MEMBER or self.are(params, frozen):
            return
        now, arrays = Parameters(as_arenas(params), self._left_out(frozen)), self._arrays
        if not self.has_started:
            # What is frozen from the start needs neither arrays nor a mean.
            self.frozen = now.frozen
        if self.known is None or not (self.known.whole or arrays.are_needed):
            begin(now.whole)
        elif not arrays.begun:
            # After a reset, parameters that were removed since the last step still need their mean.
            was_reset = not self.order and not arrays.are_loaded
            begin(self.known.whole if was_reset and self.known.whole else now.whole)
        before = self.known
        assert before is not None
        if before.are_in(now.arenas):
            self.known, self.frozen = now, now.frozen
            return

        def begin_now() -> None:
            self.order, self.frozen = [], now.frozen
            begin(now.whole)

        arrays.change(before, now, before.origins(now.arenas, by_name=by_name), begin_now)

    def entries(self, use: Use) -> dict[str, Entries]:
        """The entries of the state."""
        found: dict[str, Entries] = {}
        if self._arrays.leaves_out_frozen and use == "saved":
            found["frozen"] = Value(self, "_all_frozen", missing=[])
        elif self._arrays.leaves_out_frozen:
            found["frozen"] = Value(self, "frozen", missing=[])
            found["included"] = Value(self, "included", missing=[])
        if self._arrays.are_needed:
            found["order"] = Value(self, "order", self._checked_order, missing=[])
            found["missed"] = Value(self._arrays.counts, "missed", missing={})
        if use == "running":
            found.update(parameters=Value(self, "known"), order=Value(self, "order"))
        return found

    @property
    def _all_frozen(self) -> list[str]:
        """A loaded state's ``order`` tells which of them have arrays."""
        return sorted({*self.frozen, *self.included})

    @_all_frozen.setter
    def _all_frozen(self, saved: list[str]) -> None:
        self.frozen, self.included = list(saved), list(saved)

    def _checked_order(self, name: str, saved: list[str]) -> list[str]:
        if self.known is not None and any(kept.arrays for kept in self._arrays):
            return self.known.checked_order(saved)
        return saved
