"""``ArenaSafeguards``: watches the weights for ``AutoSGD`` in numpy and JAX.

In local steps it connects ``WriteWatch`` and ``Restarts`` to arenas, as ``Safeguards`` does for the
tensors of torch. In synchronous steps it adds nothing.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import Any

import ml_dtypes
import numpy as np

from localsgd.arrays import Arena, FlatArrays
from localsgd.arrays.sampling import ArenaSampler
from localsgd.comm.communicator import Array
from localsgd.store import Owner, Value, weakly
from localsgd.tuning.restarts import Restarts, can_fail_by_nan
from localsgd.tuning.rule import Tuned
from localsgd.tuning.sampling import NumpyOperations
from localsgd.tuning.setting import Setting
from localsgd.tuning.states import State
from localsgd.tuning.writes import WriteWatch

# The weights may be infinite, or too large for float32.
_quietly = partial(np.errstate, all="ignore")


class _StaleArena(Arena):
    """An arena whose rounds in the background get NaN, and whose changes by them are dropped."""

    def __init__(self, arena: Arena) -> None:
        vars(self).update(vars(arena))

    def start_read(self, into: FlatArrays) -> None:
        super().start_read(into)
        into.flat[:1] = np.nan

    def start_write(
        self, values: FlatArrays, before: Array | None, *, adds: bool = False
    ) -> Callable[[float], None]:
        if adds or before is not None:
            return lambda mixing: None
        return super().start_write(values, before)

    def digest(self) -> str:
        return f"stale on {self.comm.rank}"


class ArenaSafeguards:
    """Starts the rounds again after a large write, and reports regular writes to ``FullRate``.

    Attributes:
        is_stale: whether this rank has seen a write that must restart the rounds.
    """

    def __init__(self, rule: Tuned) -> None:
        """Attaches itself to the parts of a rule, which must keep it as its ``safeguards``."""
        self._rule = Owner(rule)
        self._restarts = Restarts(rule, self, repairs_nan=False)
        self.is_stale = False
        self._watch: WriteWatch | None = None
        self._names: Sequence[str] = ()
        self._earlier_writes: Mapping[str, Any] = {}
        self._has_looked = False
        rule.policy.before_step = weakly(self._look)
        rule.full_rate.sees_writes = weakly(self._sees_regular_writes)
        rule.switch.followers.append(weakly(self._follow_switch))
        rule.state.declare("safeguards", Value(self, "saved_writes", missing={}))

    # What the rule calls

    def after_step(self, run_step: Callable[[], bool], step: int) -> bool:
        """Runs the rule's work after a step; returns whether the workers met. Collective then."""
        if not self._takes_local_steps:
            return run_step()
        rule = self._rule()
        # The optimizer takes no step if this worker skips it or is out of data.
        self._look()
        is_due = rule.group_due(step) is not None
        if is_due:
            self._restarts.meet(run_step, asks=not can_fail_by_nan(rule))
        else:
            run_step()
        self._has_looked = False
        if self._watch is not None:
            with _quietly():
                self._watch.after_step()
        return is_due

    def flush(self, run_flush: Callable[[], bool]) -> bool:
        """Runs the rule's flush, whose change of the weights is no write. Collective."""
        self._settle()
        had_round = run_flush()
        if self._watch is not None:
            with _quietly():
                self._watch.sample = self._watch.read()
        return had_round

    def before_change(self) -> None:
        """Call it before training continues with other parameters. Collective."""
        with self._rule().switch.holding():
            self._settle()
        self._stop_watching()

    def for_rounds(self, arenas: Sequence[Arena]) -> Sequence[Arena]:
        """The arenas; after a write, ones that make the next round fail on all ranks."""
        return tuple(map(_StaleArena, arenas)) if self.is_stale else arenas

    def accept_writes(self) -> None:
        """Takes the current weights as those that training has left."""
        self.is_stale = False
        self._stop_watching()

    @property
    def _takes_local_steps(self) -> bool:
        rule = self._rule()
        return rule.plan.setting.period is not None and rule.begun and bool(self._arenas)

    @property
    def _arenas(self) -> Sequence[Arena]:
        known = self._rule().trained.known
        return () if known is None else known.arenas

    def _settle(self) -> None:
        if self._takes_local_steps:
            self._look()
            self._has_looked = False
            self._restarts.settle(partial(self._rule().apply_all, self.for_rounds(self._arenas)))

    def _follow_switch(self, before: Setting, after: Setting) -> None:
        # If the anchor stays, a write that was seen must still restart the rounds.
        if self._rule().switch.state is not State.LOCAL:
            self.accept_writes()

    # The watch; nothing here is collective

    def _look(self) -> None:
        """Looks for a write since the last step, once in each step."""
        if self._has_looked or not self._takes_local_steps:
            return
        self._has_looked = True
        rule = self._rule()
        with _quietly():
            if self._watch is None:
                self._start_watching()
            elif self._watch.before_step(rule.step, rule.plan.period):
                # NaN is left to the guard.
                self.is_stale |= bool(np.isfinite(self._watch.sample).all())

    def _start_watching(self) -> None:
        sampler = ArenaSampler(self._arenas)
        if not sampler.names:
            return
        precisions = map(ml_dtypes.finfo, sampler.dtypes)
        epsilons = [float(precision.eps) for precision in precisions]
        self._watch = WriteWatch(sampler.read, NumpyOperations(), sampler.sizes, epsilons)
        self._names = sampler.names
        self._watch.history.load(self._names, self._earlier_writes)

    def _stop_watching(self) -> None:
        self._earlier_writes = self._writes
        self._watch = None
        self._has_looked = False

    @property
    def _writes(self) -> Mapping[str, Any]:
        return (
            self._earlier_writes if self._watch is None else self._watch.history.save(self._names)
        )

    @property
    def saved_writes(self) -> dict[str, Any]:
        """What a checkpoint needs, with the keys that it has in torch."""
        return {"is stale": self.is_stale, "writes": json.dumps(self._writes)}

    @saved_writes.setter
    def saved_writes(self, saved: Mapping[str, Any]) -> None:
        self.is_stale = saved.get("is stale", False)
        self._earlier_writes = json.loads(saved.get("writes", "{}"))
        self._watch = None
        self._has_looked = False

    def _sees_regular_writes(self) -> bool | None:
        return None if self.is_stale else self._watch is not None and self._watch.history.is_habit

    # What ``Restarts`` calls

    def has_finite_weights(self) -> bool:
        return not any(arena.not_finite()[0] for arena in self._arenas)

    def recover(self) -> None:
        """Continues with new rounds from the workers' mean. Collective."""
        watch = self._watch
        rule = self._rule()
        known = rule.trained.known
        assert known is not None
        with rule.stopwatch.paused():
            rule.reset()
            rule.phases.equalize(known.arenas)
            self._restarts.start_again(known.whole)
        self._watch = watch
