"""``AutoAverager``: streaming whose setting can change during training, by measurement or as given.

Every setting starts from parameters that are equal on all workers, with new fragments, a new anchor
and no outer momentum. A last blocking round makes them equal; if it does not, an exact average.
"""

from __future__ import annotations

import sys
from collections.abc import Iterator, Mapping, Sequence
from contextlib import AbstractContextManager
from dataclasses import replace
from typing import Any

from localsgd.arrays import Arena, Arenas
from localsgd.auto.chooser import Chooser
from localsgd.auto.inner import Damping
from localsgd.auto.rule import Trainee
from localsgd.auto.setting import Setting
from localsgd.auto.stopwatch import Stopwatch
from localsgd.averagers.streaming import InTurn, StreamingAverager
from localsgd.checks import agreed_among, checked_count, checked_number, difference_of, digest_of
from localsgd.comm import NON_MEMBER, Codec
from localsgd.comm.contract import Communicator
from localsgd.comm.log import log
from localsgd.engine.guard import RAISING, Guard
from localsgd.engine.hooks import Companion, Kind, has_come_due, is_buffers
from localsgd.engine.rounds import Due
from localsgd.outer import SGD
from localsgd.resizing import SavedStates
from localsgd.schedules import Streaming, every
from localsgd.store import Value, weakly

_NEVER = sys.maxsize
# Buffers are averaged exactly while training waits, so they skip most rounds of a short period.
_BUFFERS = every(100)
# After local steps the workers' optimizers differ, so equal gradients do not keep them equal.
_PERIOD_AFTER_LOCAL_STEPS = 64
_KEY = "settings"


class AutoSchedule:
    """The settings of a training by the step after which each begins.

    Attributes:
        past: those so far; the last is the current one.
        given: those that the program has passed; with any, nothing is measured.
        chooser: measures and chooses; None if settings were given, and with one worker.
        streaming: the rounds of the current setting.
    """

    streaming: Streaming

    def __init__(
        self, given: dict[int, Setting], chooser: Chooser | None, *, has_gradients: bool
    ) -> None:
        self.past = {0: given.get(0, Setting())}
        self.given, self.chooser, self._has_gradients = given, chooser, has_gradients

    @property
    def setting(self) -> Setting:
        return self.past[max(self.past)]

    @property
    def period(self) -> int:
        return self.setting.period or 1

    @property
    def warmup_steps(self) -> int:
        """For a ``GradientStage``: the last step in which all workers average gradients."""
        return _NEVER if self.setting.period is None and self._has_gradients else 0

    @property
    def gradient_codec(self) -> Codec | None:
        """For a ``GradientStage``: how hosts compress these gradients."""
        return self.setting.codec if self.warmup_steps else None

    def restart(self, step: int) -> None:
        """Counts the periods of the current setting from this step."""
        setting = self.setting
        period = setting.period or 1
        if self.warmup_steps:
            was_local = any(each.period for each in self.past.values())
            period = _PERIOD_AFTER_LOCAL_STEPS if was_local else _NEVER
        self.streaming = Streaming(period, setting.fragments, setting.delay, warmup_steps=step)

    def due(self, step: int) -> bool:
        is_reviewed = self.chooser is not None and self.chooser.is_due(step)
        return is_reviewed or step in self.given or self.streaming.due(step)

    def __repr__(self) -> str:
        return "automatic"


class AutoAverager(StreamingAverager):
    """The averager of ``AutoSGD``, which explains the arguments.

    Attributes:
        plan: its schedule, with the settings.
        stopwatch: times steps for the next review.
        arguments: the beginning of the arguments in the line that it prints.
    """

    arguments = "optimizer"

    def __init__(
        self,
        comm: Communicator,
        trainee: Trainee,
        *,
        waiting: float = 0.1,
        settings: Mapping[int, Mapping[str, Any]] | None = None,
        guard: Guard | None = RAISING,
    ) -> None:
        """Collective."""

        def prepare() -> tuple[float, dict[int, Setting]]:
            if comm is not NON_MEMBER and (comm.growable or comm.joining):
                raise ValueError(
                    "AutoSGD cannot take in workers that join, got a job with --respawn: start it "
                    "with --fault-tolerant, or use DiLoCo"
                )
            return checked_number("waiting", waiting, above=0, below=1), _checked(settings)

        share, given = agreed_among(
            comm, "settings", prepare, lambda made: [repr(made), f"{settings is None}, {trainee}"]
        )
        super().__init__(1, 1, comm, guard=guard)
        chooses = settings is None and comm is not NON_MEMBER and comm.size > 1
        chooser = Chooser(comm, trainee, share) if chooses else None
        self.stopwatch = Stopwatch(comm) if chooser is None else chooser.stopwatch
        self.plan = AutoSchedule(given, chooser, has_gradients=trainee.has_gradients)
        engine, self._damping = self.engine, Damping()
        engine.counting.schedule = self.plan
        self._rule = self._in_turn = Switching(self, self._streams, keeps_progress=False)
        self._streams.land = weakly(self._in_turn.land)
        self._arrange(0)
        engine.state.declare(_KEY, Value(self, "_saved_settings"))
        engine.state.declare("reviews", {} if chooser is None else chooser.entries())
        engine.state.before_loading = weakly(self._arrange_for)

    def average_parameters(self, params: Arenas, along: Sequence[Companion] = ()) -> bool:
        step, chooser = self.step + 1, self.plan.chooser
        if self.comm is not NON_MEMBER:
            # A simulation adds the time of the step when it is counted, which is no waiting.
            self.comm.progress[0] = step - self.engine.counting.jumped
        if chooser is not None:
            self.stopwatch.stop(step)
            chooser.time_next(step)
        return super().average_parameters(params, along)

    def sit_out(self, params: Arenas, along: Sequence[Companion] = ()) -> bool:
        self.stopwatch.is_idle = True
        return super().sit_out(params, along)

    @property
    def gradient_codec(self) -> Codec | None:
        return self.plan.gradient_codec

    def communicating(self) -> AbstractContextManager[None]:
        return self.stopwatch.waiting()

    def adjusting(self, optim: Any) -> AbstractContextManager[None]:
        return self._damping.applied(optim, self.plan.setting)

    def unadjusted(self) -> AbstractContextManager[None]:
        return self._damping.suspended()

    def switch(self, step: int, setting: Setting, arenas: Sequence[Arena]) -> None:
        """Begins a setting from equal parameters. Collective."""
        # The step may have been set back, by loading a state without this averager's.
        earlier = {start: it for start, it in self.plan.past.items() if start < step}
        self.plan.past = {**earlier, step: setting}
        self._arrange(step)
        self._streams.begin(arenas)

    @property
    def line(self) -> str:
        """The Python code that repeats the settings so far."""
        past = self.plan.past.items()
        settings = ", ".join(f"{step}: {it}" for step, it in past if step or it != Setting())
        return f"AutoSGD({self.arguments}, settings={{{settings}}})"

    def start_period(self) -> None:
        self.plan.restart(self.step)
        self.streaming = self.plan.streaming
        super().start_period()

    def load_state_dict(self, state_dict: Mapping[str, Any]) -> None:
        if not isinstance(state_dict, Mapping) or _KEY not in state_dict:
            raise ValueError(
                "AutoSGD must load a state of AutoSGD, got one of another method: load it without "
                "its 'averager', and training continues from the model"
            )
        self._streams.finish_rounds()
        before = self.engine.state.snapshot()
        try:
            super().load_state_dict(state_dict)
        except BaseException:
            self.engine.state.put_back(before)
            raise
        self.stopwatch.clear()

    def resized_state(self, saved: SavedStates) -> dict[str, Any]:
        self._streams.finish_rounds()
        before = self.engine.state.snapshot()
        try:
            self._arrange_for(saved.own)
            return super().resized_state(saved)
        finally:
            self.engine.state.put_back(before)

    def _arrange(self, step: int) -> None:
        """Replaces fragments and arrays by those of the current setting, which have not begun."""
        setting, streams, counting = self.plan.setting, self._streams, self.engine.counting
        self.plan.restart(step)
        self.streaming = self.plan.streaming
        momentum = setting.outer_momentum
        streams.optimizer = SGD(momentum=momentum, nesterov=True) if momentum else None
        codec = None if setting.period is None else setting.codec
        streams.divide(setting.fragments, counting, codec, error_feedback=True)
        counting.ledger.resize(setting.fragments, step)
        self._in_turn.keeps_progress = setting.delay > 0

    def _arrange_for(self, state: Mapping[str, Any]) -> None:
        """Prepares to load a state, whose entries depend on its setting."""
        if _KEY in state and state[_KEY] != self._saved_settings:
            saved = state[_KEY]
            self.plan.past = {step: Setting.of(options) for step, options in saved["past"]}
            self._arrange(saved["since"])

    @property
    def _saved_settings(self) -> dict[str, Any]:
        past = [[step, setting.options()] for step, setting in self.plan.past.items()]
        return {"past": past, "since": self.streaming.warmup_steps}

    @_saved_settings.setter
    def _saved_settings(self, saved: Mapping[str, Any]) -> None:
        self._arrange_for({_KEY: saved})


class Switching(InTurn):
    """The rounds of streaming, and the change to another setting instead of one of them."""

    def rounds_due(
        self,
        arenas: Sequence[Arena],
        kind: Kind,
        step: int,
        group: Communicator,
        along: Sequence[Companion],
    ) -> Iterator[Due]:
        averager = self.averager
        assert isinstance(averager, AutoAverager)
        if kind == "flush":
            yield from super().rounds_due(arenas, kind, step, group, along)
            return
        plan, chooser = averager.plan, averager.plan.chooser
        wanted = plan.given.get(step)
        if chooser is not None and chooser.is_due(step):
            wanted = chooser.review(step, arenas, plan.setting)
            chooser.time_next(step)
        if wanted is None or wanted == plan.setting:
            if not has_come_due(_BUFFERS, self.engine.counting.ledger.settled[0], step):
                along = [entry for entry in along if not is_buffers(entry)]
            with averager.stopwatch.waiting():
                yield from super().rounds_due(arenas, kind, step, group, along)
        else:
            self.land(arenas)
            # Only one round of a step can be undone, and one may just have arrived.
            may_fail = any(kept.may_fail for kept in self.engine.arrays)
            if plan.setting.period and plan.setting.bits and not may_fail:
                yield from self._last_rounds(averager, step)
            if _differ(group, arenas):
                yield from super().rounds_due(arenas, "flush", step, group, along)
            averager.switch(step, wanted, arenas)
        if chooser is not None and wanted is not None and group.rank == group.part == 0:
            log.info(f"{chooser.report(step, wanted)} To repeat this run:\n  {averager.line}")
            if chooser.advice is not None:
                log.warning(chooser.advice)

    def _last_rounds(self, averager: AutoAverager, step: int) -> Iterator[Due]:
        """Blocking rounds of all fragments, which make workers equal with few bytes."""
        before = averager.streaming, self.keeps_progress
        averager.streaming, self.keeps_progress = replace(averager.streaming, delay=0), False
        try:
            for index in range(averager.streaming.fragments):
                yield self.engine.rounds.due("round", step, averager.comm, (), index)
        finally:
            averager.streaming, self.keeps_progress = before


def _differ(comm: Communicator, arenas: Sequence[Arena]) -> bool:
    """Whether the workers' parameters differ. Collective."""
    return difference_of(comm, [digest_of(arena.read()) for arena in arenas]) is not None


def _checked(settings: object) -> dict[int, Setting]:
    if settings is None:
        return {}
    if not isinstance(settings, Mapping):
        raise TypeError(
            f"settings must be a dict by step, as {{0: dict(period=8, bits=2)}}, got {settings!r}"
        )
    # JSON and configuration files have strings as keys.
    steps = (int(it) if isinstance(it, str) and it.isdecimal() else it for it in settings)
    checked = [checked_count("every key of settings", step, at_least=0) for step in steps]
    return dict(sorted(zip(checked, map(Setting.of, settings.values()), strict=True)))
