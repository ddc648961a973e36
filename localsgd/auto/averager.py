"""``AutoAverager``: synchronizes by a setting that can change, by measurement or as given.

Every setting starts from parameters that are equal on all workers, with new fragments, a new anchor
and no outer momentum. A last blocking round makes them equal; if it does not, an exact average.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import AbstractContextManager
from dataclasses import replace
from typing import Any

from localsgd.arrays import Arena, Arenas
from localsgd.auto.chooser import Chooser, rehearsal
from localsgd.auto.flush import flush_fragment
from localsgd.auto.guarding import Checks
from localsgd.auto.inner import Damping
from localsgd.auto.loading import Loading
from localsgd.auto.needs import lack_of_memory
from localsgd.auto.probes import Size
from localsgd.auto.rule import Trainee
from localsgd.auto.schedule import AutoSchedule, checked_settings
from localsgd.auto.setting import Setting
from localsgd.auto.stopwatch import Stopwatch
from localsgd.checks import agreed_among, checked_number, difference_of, digest_of
from localsgd.comm import NON_MEMBER, Codec
from localsgd.comm.contract import Communicator
from localsgd.comm.log import log
from localsgd.comm.waiting import ADVICE
from localsgd.engine import (
    RAISING,
    Companion,
    Due,
    Guard,
    InTurn,
    Ledger,
    ModelAverager,
    Scheduled,
    Streams,
    Supports,
    is_buffers,
)
from localsgd.engine.hooks import Hold, has_come_due
from localsgd.resizing import SavedStates
from localsgd.schedules import Streaming, every
from localsgd.store import Value, weakly

ADVICE["round of fragment"] = "a worker that skips a step must call skip_step() instead of step()"


class AutoAverager(ModelAverager):
    """The averager of ``AutoSGD``, which explains the arguments.

    Attributes:
        plan: its schedule, with the settings.
        stopwatch: times steps for the next review.
        arguments: the beginning of the arguments in the line that it prints.
        on_switch: functions that get each new setting, on all workers; they may be collective.
    """

    supports = Supports(update_of=False, new_schedule=False)
    arguments = "optimizer"
    _arrays_type = Streams
    _moments: Companion | None = None
    _has_named_lack = False

    def __init__(
        self,
        comm: Communicator,
        trainee: Trainee,
        *,
        waiting: float = 0.1,
        settings: Mapping[int, Mapping[str, Any]] | None = None,
        guard: Guard | None = RAISING,
        moments: Companion | None = None,
    ) -> None:
        """Collective; ``moments`` shares the inner optimizer's, for ``moment_period``."""

        def prepare() -> tuple[float, dict[int, Setting] | None]:
            share = checked_number("waiting", waiting, above=0, below=1)
            given = rehearsal(trainee, comm) if settings is None else checked_settings(settings)
            if given and trainee.inner == "other":
                given = {step: it.plain if it.cautious else it for step, it in given.items()}
            return share, given

        share, given = agreed_among(comm, "settings", prepare, lambda it: [repr(it), f"{trainee}"])
        has_others = comm is not NON_MEMBER and (comm.size > 1 or comm.growable or comm.joining)
        self.stopwatch = Stopwatch(comm)
        chooser = Chooser(comm, self.stopwatch, trainee, share) if has_others else None
        self.plan = AutoSchedule(
            given, chooser if given is None else None, has_gradients=trainee.has_gradients
        )
        super().__init__(self.plan, comm, guard=guard)
        engine, self._damping, self._moments = self.engine, Damping(), moments
        assert isinstance(engine.arrays, Streams)
        self._streams = engine.arrays
        self._in_turn = InTurn(self, self._streams, self.streaming, keeps_progress=False)
        self._rule, self._checks = self._in_turn, Checks(engine, self._in_turn, self.plan)
        self._loading = Loading(engine, self.plan, weakly(self.arrange))
        engine.counting.ledger = Ledger(1, nested=False)
        self.on_switch: list[Callable[[Setting], None]] = []
        self.plan.meets_anyway = has_others and (comm.growable or comm.joining)
        # The last step after which a flush has taken back the extrapolation of outer steps.
        self._flushed_after = -1
        engine.state.declare("flushed after", Value(self, "_flushed_after", missing=-1))
        engine.state.declare("peak rates", Value(self._damping, "peaks", missing=[]))
        engine.state.declare("reviews", self.plan.chooser.entries() if self.plan.chooser else {})
        self.arrange(0)

    def average_parameters(self, params: Arenas, along: Sequence[Companion] = ()) -> bool:
        """Counts one local step; starts rounds, applies results and switches, as far as due.

        Returns:
            Whether the workers have met.
        """
        counting, step, chooser = self.engine.counting, self.step + 1, self.plan.chooser
        is_due = self.is_due()
        if self.comm is not NON_MEMBER:
            if not self.begun:
                self.begin(params)
            # A simulation adds the time of the step when it is counted, which is no waiting.
            self.comm.progress[0] = step - counting.jumped
        if self.outer is not None:
            self.outer.count_step()
        if chooser is not None:
            chooser.count(step)
        if is_due:
            arenas = self.engine.trained.of(params)
            self.engine.rounds.announce(arenas, self.comm, "round", step)
            with self._checks.around("round", arenas, along, step):
                self._meet(arenas, along, step)
        counting.step, counting.ledger.of_step = step, None
        return is_due

    def _meet(self, arenas: Sequence[Arena], along: Sequence[Companion], step: int) -> None:
        """Reviews the setting if that is due; then switches, or runs the rounds of this step."""
        plan, chooser, rounds = self.plan, self.plan.chooser, self.engine.rounds
        wanted = plan.given_after(step)
        if chooser is not None and plan.is_reviewed(step):
            wanted = self._affordable(chooser.review(step, plan.setting, arenas), arenas)
        if wanted not in (None, plan.setting):
            assert wanted is not None
            with self.stopwatch.paused():
                self._switch(step, wanted, arenas, along)
        else:
            last = self.engine.counting.ledger.settled[0]
            with self.stopwatch.waiting():
                if plan.meets_in_synchronous_step(step):
                    _join(rounds.due("round", step, self.comm, [*filter(is_buffers, along)]))
                elif not has_come_due(every(plan.setting.buffer_period), last, step):
                    along = [entry for entry in along if not is_buffers(entry)]
                if self._moments is not None and (period := plan.setting.moment_period):
                    along = [*along, Scheduled(self._moments, every(period))]
                for due in self._in_turn.rounds_due(arenas, "round", step, self.comm, along):
                    rounds.run(self._in_turn, arenas, due)
        if chooser is not None and wanted is not None:
            chooser.report(step, wanted, self.line)

    def _affordable(self, wanted: Setting | None, arenas: Sequence[Arena]) -> Setting | None:
        """None instead of a setting for which a host lacks memory, with a warning. Collective."""
        current = self.plan.setting
        if wanted is None or wanted == current:
            return wanted
        if (lack := lack_of_memory(self.comm, [wanted], Size.of(arenas), current)) is None:
            return wanted
        if not self._has_named_lack and self.comm.rank == self.comm.part == 0:
            log.warning(f"workers continue with {current.in_words}, since {lack}")
        self._has_named_lack = True
        return None

    def _switch(
        self, step: int, setting: Setting, arenas: Sequence[Arena], along: Sequence[Companion]
    ) -> None:
        """Makes the workers equal, and begins a setting. Collective."""
        in_turn, former = self._in_turn, self.plan.setting
        in_turn.land(arenas)
        # Only one round of a step can be undone, and one may just have arrived.
        if former.period and former.bits and not (former.direct or self._may_fail):
            before = in_turn.streaming, in_turn.keeps_progress
            in_turn.streaming, in_turn.keeps_progress = replace(before[0], delay=0), False
            try:
                due = self.engine.rounds.due
                indexes = range(former.fragments)
                self._run(arenas, (due("round", step, self.comm, (), it) for it in indexes))
            finally:
                in_turn.streaming, in_turn.keeps_progress = before
        if self._differ(arenas):
            self._flush(arenas, along, step, retracts=False, is_brief=former.direct)
        self._take_up(step, setting)
        self._streams.begin(arenas)
        for callback in self.on_switch:
            callback(setting)

    def before_gradients(self, hold: Hold) -> None:
        """In the first steps of a process, avoids exact gradients that would take far too long."""
        plan, chooser = self.plan, self.plan.chooser
        if chooser is None or plan.was_local or not chooser.looks_ahead:
            return
        self.comm.progress[0] = self.step + 1 - self.engine.counting.jumped
        setting = hold(lambda: chooser.look_ahead(self.step))
        chooser.end_look()
        if setting is not None:
            # The workers are equal, and the training makes the arrays before the local step.
            ledger = self.engine.counting.ledger
            samples = ledger.of_step
            self._take_up(self.step, setting)
            if samples is not None:
                ledger.record(samples)
            chooser.report(self.step, setting, self.line)

    def flush(self, params: Arenas, along: Sequence[Companion] = ()) -> bool:
        if self.comm is NON_MEMBER:
            return False
        if not self.begun:
            self.begin(params)
        arenas = self.engine.trained.of(params)
        self.engine.rounds.announce(arenas, self.comm, "flush", self.step)
        with self._checks.around("flush", arenas, along, self.step):
            self._flush(arenas, along, self.step, retracts=self._flushed_after != self.step)
        self._flushed_after = self.step
        return True

    def _flush(
        self,
        arenas: Sequence[Arena],
        along: Sequence[Companion],
        step: int,
        *,
        retracts: bool,
        is_brief: bool = False,
    ) -> None:
        """Sets the workers to their mean: exactly, or with ``short_flush`` nearly. Collective."""
        setting, streams, engine = self.plan.setting, self._streams.streams, self.engine
        if not (setting.short_flush and setting.bits and len(self.comm.topology.hosts) > 1):
            self._run(arenas, self._in_turn.rounds_due(arenas, "flush", step, self.comm, along))
            return
        # The outer state changes in place, which could not be undone.
        retracts = retracts and bool(setting.outer_momentum) and not self._may_fail
        # Training repairs what a switch rounds away; a flush may give the final model.
        bits, arrived = max(setting.bits, 2 if is_brief else 4), self.streaming.arriving(step)
        fresh = [retracts and (it.away or n in arrived) for n, it in enumerate(streams)]
        self._in_turn.land(arenas)
        before, differ = self.comm.traffic, self._differ(arenas)
        _join(engine.rounds.due("flush", step, self.comm, along), engine.counting.weight(0))
        for index, stream in enumerate(streams):
            if differ or fresh[index]:
                number = stream.group.kept["outer"].rounds
                momentum = setting.momentum_in(number) if fresh[index] else 0.0
                due = engine.rounds.due("flush", step, self.comm, (), index)
                flush_fragment(
                    engine,
                    stream,
                    arenas,
                    due,
                    bits=bits,
                    momentum=momentum,
                    is_direct=setting.direct,
                )
            engine.counting.ledger.settle(index, step)
        engine.rounds.complete(arenas, self.comm, "flush", step, self.comm.traffic - before)

    def _run(self, arenas: Sequence[Arena], rounds: Iterable[Due]) -> None:
        for due in rounds:
            self.engine.rounds.run(self._in_turn, arenas, due)

    def _differ(self, arenas: Sequence[Arena]) -> bool:
        """Whether the workers' parameters differ. Collective."""
        return difference_of(self.comm, [digest_of(it.read()) for it in arenas]) is not None

    @property
    def _may_fail(self) -> bool:
        return any(kept.may_fail for kept in self._streams)

    def _take_up(self, step: int, setting: Setting) -> None:
        self.plan.add(step, setting)
        self.arrange(step)

    def arrange(self, step: int) -> None:
        """Replaces fragments and arrays by those of the current setting, which have not begun."""
        setting, streams, counting = self.plan.setting, self._streams, self.engine.counting
        self.plan.restart(step)
        streams.optimizer = setting.outer
        codec = None if setting.period is None else setting.codec
        streams.divide(
            setting.fragments, counting, codec, error_feedback=True, direct=setting.direct
        )
        is_alone = setting.fragments * setting.delay <= self.plan.period
        streams.lean = self.streaming if is_alone and self.guard.verify is None else None
        counting.ledger.resize(setting.fragments, step)
        self._in_turn.streaming, self._in_turn.keeps_progress = self.streaming, setting.delay > 0

    def start_period(self) -> None:
        wanted = self.plan.given_after(self.step)
        if wanted is not None and wanted != self.plan.setting:
            # A state without this averager's was loaded, so all starts again from the model.
            self._take_up(self.step, wanted)
            self.reset()
        self.plan.restart(self.step)
        self._in_turn.streaming = self.streaming
        super().start_period()

    def sit_out(self, params: Arenas, along: Sequence[Companion] = ()) -> bool:
        self.stopwatch.is_idle = True
        return super().sit_out(params, along)

    def land(self, params: Arenas) -> None:
        """As ``StreamingAverager.land``."""
        if not self.begun and any(stream.away for stream in self._streams.streams):
            self.begin(params)
        self._in_turn.land(self.engine.trained.of(params))

    def check_companions(self, along: Sequence[Companion]) -> None:
        self.plan.meets_anyway |= any(map(is_buffers, along))
        if self.plan.chooser is not None:
            self.plan.chooser.prober.along = along

    @property
    def streaming(self) -> Streaming:
        """The rounds of the current setting."""
        return self.plan.streaming

    @property
    def line(self) -> str:
        """The Python code that repeats the settings so far."""
        return f"AutoSGD({self.arguments}, settings={self.plan.as_code})"

    @property
    def guard(self) -> Guard:
        return self._checks.guard

    # What a training asks

    @property
    def averages_gradients(self) -> bool:
        return self.plan.averages_gradients

    @property
    def gradient_codec(self) -> Codec | None:
        return self.plan.setting.codec if self.plan.averages_gradients else None

    @property
    def leaves_out_gradients(self) -> bool:
        return self.guard.not_finite == "leave out"

    def communicating(self) -> AbstractContextManager[None]:
        return self.stopwatch.waiting()

    def adjusting(self, optim: Any) -> AbstractContextManager[None]:
        return self._damping.applied(optim, self.plan.setting)

    def unadjusted(self) -> AbstractContextManager[None]:
        return self._damping.suspended()

    # The state

    def begin(self, params: Arenas) -> None:
        """As ``ModelAverager.begin``; if a rank lacks its part of a state, all start without.

        Raises:
            MemoryError: on every rank, if a host has too little for this or a given later setting.
        """
        if self.comm is not NON_MEMBER and not self.comm.joining:
            later = [it for step, it in (self.plan.given or {}).items() if step > self.step]
            size = Size.of(self.engine.trained.of(params))
            if lack := lack_of_memory(self.comm, [self.plan.setting, *later], size, Setting()):
                raise MemoryError(lack)
        if self.comm is not NON_MEMBER and self._loading.is_incomplete():
            self.arrange(self.step)
            arenas = self.engine.trained.of(params)
            if self._differ(arenas):
                self.engine.rounds.average_now(arenas)
        # Another optimizer may be timing its step.
        with self.stopwatch.paused():
            super().begin(params)

    def load_state_dict(self, state_dict: Mapping[str, Any]) -> None:
        """As ``ModelAverager.load_state_dict``; all ranks may also load the state of one."""
        self._loading.load(state_dict)

    def resized_state(self, saved: SavedStates) -> dict[str, Any]:
        return self._loading.resized(saved)

    def words(self) -> list[str]:
        return [f"AutoSGD with settings {self.plan.given!r} and {self.guard!r}"]


def _join(due: Due, weight: float | None = None) -> None:
    """Averages only the companions. Collective."""
    if due.along:
        with due.group.as_one():
            due.ready(weight)
            due.join(weight)
