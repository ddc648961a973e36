"""``Watched``: the rule of ``AutoSGD`` in numpy and JAX, which watches the weights.

In local steps it connects ``WriteWatch`` and ``Restarts`` to arenas, as ``Safeguards`` does for the
tensors of torch. In synchronous steps it adds nothing.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Collection, Mapping, Sequence
from functools import partial
from typing import Any

import ml_dtypes
import numpy as np

from localsgd.arrays import Arena, Arenas, FlatArrays
from localsgd.arrays.sampling import ArenaSampler
from localsgd.comm.communicator import Array, Communicator
from localsgd.core.companions import Companion
from localsgd.core.listeners import Kind
from localsgd.core.rule import Setup
from localsgd.store import Value, weakly
from localsgd.tuning.forecast import Trainee
from localsgd.tuning.restarts import Restarts, can_fail_by_nan
from localsgd.tuning.rule import Tuned
from localsgd.tuning.sampling import NumpyOperations
from localsgd.tuning.schedule import AutoSchedule
from localsgd.tuning.setting import Setting
from localsgd.tuning.states import State
from localsgd.tuning.stopwatch import Stopwatch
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


class Watched(Tuned):
    """Starts the rounds again after a large write, and reports regular writes to ``FullRate``.

    Attributes:
        is_stale: whether this rank has seen a write that must restart the rounds.
    """

    arguments = "optimizer"

    def __init__(
        self, setup: Setup, plan: AutoSchedule, trainee: Trainee, stopwatch: Stopwatch
    ) -> None:
        self.is_stale = False
        self._watch: WriteWatch | None = None
        self._names: Sequence[str] = ()
        self._earlier_writes: Mapping[str, Any] = {}
        self._has_looked = False
        super().__init__(setup, plan, trainee, stopwatch)
        self.policy.before_step = weakly(self._look)
        self._restarts = Restarts(self, self, repairs_nan=False)
        self.full_rate.sees_writes = weakly(self._sees_regular_writes)
        self.switch.followers.append(weakly(self._follow_switch))
        self.state.declare("safeguards", Value(self, "saved_writes", missing={}))

    # Steps and rounds

    def after_step(self, params: Arenas, step: int, along: Sequence[Companion]) -> bool:
        run_step = partial(super().after_step, params, step, along)
        if not self._takes_local_steps:
            return run_step()
        # The optimizer takes no step if this worker skips it or is out of data.
        self._look()
        is_due = self.group_due(step) is not None
        if is_due:
            self._restarts.meet(run_step, asks=not can_fail_by_nan(self))
        else:
            run_step()
        self._has_looked = False
        if self._watch is not None:
            with _quietly():
                self._watch.after_step()
        return is_due

    def flush(self, params: Arenas, along: Sequence[Companion] = ()) -> bool:
        self._settle()
        had_round = super().flush(params, along)
        if self._watch is not None:
            with _quietly():
                self._watch.sample = self._watch.read()
        return had_round

    def continue_with(
        self, params: Arenas, *, frozen: Collection[str] = (), by_name: bool = True
    ) -> None:
        with self.switch.holding():
            self._settle()
        self._stop_watching()
        super().continue_with(params, frozen=frozen, by_name=by_name)

    def reset(self) -> None:
        self._accept_writes()
        super().reset()

    @property
    def _takes_local_steps(self) -> bool:
        return self.plan.setting.period is not None and self.begun and bool(self._arenas)

    @property
    def _arenas(self) -> Sequence[Arena]:
        known = self.trained.known
        return () if known is None else known.arenas

    def _settle(self) -> None:
        if self._takes_local_steps:
            self._look()
            self._has_looked = False
            self._restarts.settle(partial(self.apply_all, self._for_rounds(self._arenas)))

    def synchronize(
        self,
        arenas: Sequence[Arena],
        kind: Kind,
        step: int,
        group: Communicator,
        along: Sequence[Companion],
    ) -> bool:
        if kind == "round":
            arenas = self._for_rounds(arenas)
        return super().synchronize(arenas, kind, step, group, along)

    def _for_rounds(self, arenas: Sequence[Arena]) -> Sequence[Arena]:
        return tuple(map(_StaleArena, arenas)) if self.is_stale else arenas

    def _follow_switch(self, before: Setting, after: Setting) -> None:
        # If the anchor stays, a write that was seen must still restart the rounds.
        if self.switch.state is not State.LOCAL:
            self._accept_writes()

    # The watch; nothing here is collective

    def _look(self) -> None:
        """Looks for a write since the last step, once in each step."""
        if self._has_looked or not self._takes_local_steps:
            return
        self._has_looked = True
        with _quietly():
            if self._watch is None:
                self._start_watching()
            elif self._watch.before_step(self.step, self.plan.period):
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

    def _accept_writes(self) -> None:
        self.is_stale = False
        self._stop_watching()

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
        known = self.trained.known
        assert known is not None
        with self.stopwatch.paused():
            self.reset()
            self.equalize(known.arenas)
            self._restarts.start_again(known.whole)
        self._watch = watch
