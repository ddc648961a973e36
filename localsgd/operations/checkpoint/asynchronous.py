"""Checkpoints of asynchronous training, whose workers are at different steps.

The first worker that reaches a due step, or gets a signal, asks the others to pause. They do so
after their next step, or where they already wait. Then all flush, and each saves its own state with
its own step.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Mapping
from contextlib import suppress
from typing import TYPE_CHECKING, Any
from weakref import proxy

from localsgd.averagers.decoupled import DecoupledAverager
from localsgd.comm import RankFailure, all_ranks
from localsgd.comm.communicator import Communicator
from localsgd.comm.support.log import log
from localsgd.core.optimizer import PostLocalSGDOptimizer
from localsgd.data import ShardSampler
from localsgd.operations.checkpoint.preemption import Notice

if TYPE_CHECKING:
    from localsgd.operations.checkpoint.checkpoints import Checkpoints

_WHERE = "a checkpoint"


def averager_of(part: Any, comm: Communicator) -> DecoupledAverager | None:
    """The averager of a part that is an asynchronous training of these workers."""
    averager = getattr(part, "averager", part)
    return averager if isinstance(averager, DecoupledAverager) and averager.comm is comm else None


class AsynchronousSaver:
    """Decides when the workers of asynchronous training save, and brings them together.

    Attributes:
        averager: that of the training in which the workers meet.
        saved_step: the step of the last checkpoint that was due or loaded; -1 before.
    """

    def __init__(
        self,
        saves: Checkpoints,
        parts: Mapping[str, object],
        comm: Communicator,
        notice: Notice | None,
    ) -> None:
        """``parts`` has at least one asynchronous training; workers meet in the first one."""
        self._saves: Checkpoints = proxy(saves)
        self._comm, self._notice = comm, notice
        self._trainings = [
            (part, averager) for part in parts.values() if (averager := averager_of(part, comm))
        ]
        self.averager = self._trainings[0][1]
        self._names = [name for name, part in parts.items() if averager_of(part, comm)]
        self._samplers = {name: it for name, it in parts.items() if isinstance(it, ShardSampler)}
        self._number, self._count, self._is_closed = self.averager.rule.pauses.add(self), 0, False
        self.resume(self.averager.step, -1)

    def resume(self, own_step: int, step: int, *, is_uneven: bool = False) -> None:
        """Continues after the checkpoint of ``step``, in which this worker was at ``own_step``."""
        self.saved_step, self._is_uneven = step, is_uneven
        self._note(own_step)

    def without_fragments(self, name: str, state: Any) -> Any:
        """A part's state if some files are lost, so that fragments start again from the model."""
        if name not in self._names:
            return state
        if "averager" not in state:
            raise ValueError(
                f"{name} needs the files of all ranks, since each has some fragments: leave it out "
                "with load(parts=...), and training continues from the model"
            )
        return {key: value for key, value in state.items() if key != "averager"}

    def after(self, step: int) -> bool:
        """As ``Checkpoints.after``."""
        self._note(step)
        averager, count = self.averager, self._count
        part, preemption = averager.rule.part, self._saves.preemption
        checks = preemption is not None and preemption.due(step)
        if checks:
            self.poll()
        if averager.settings.on_time:
            stops = checks and part.meetings.stops_after(averager.step)
        else:
            stops = self._notice is not None and part.roster.is_stopping
        due = self._saves.when.due(step) and step > self.saved_step
        if averager.rule.has_joined:
            return self._after_joined(step, due=due, stops=stops or (checks and self._is_signaled))
        # If the result must not depend on timing, each worker pauses after its own due step.
        is_asked = not averager.rule.is_reproducible and part.meetings.is_asked
        found = self._comm.within([due or stops, is_asked])
        if any(asks for asks, _ in found):
            averager.rule.pauses.pause(part, "ask", self._number)
        elif any(answers for _, answers in found):
            averager.rule.pauses.pause(part, "answer")
        return self._count > count

    def save(self, step: int) -> None:
        """As ``Checkpoints.save``."""
        averager = self.averager
        if averager.rule.has_joined:
            if averager.rule.begun and averager.rule.part.roster.saves_alone:
                self._save_alone(step)
            return
        if not averager.rule.begun:
            self._saves._write(step, own_steps=True)
            return
        averager.rule.pauses.pause(averager.rule.part, "save()")
        with averager.rule.pauses.paused():
            self._flush()
            self._together(lambda: self._saves._write(step, own_steps=True))

    def close(self) -> None:
        """Takes part in the checkpoints and flushes of the others until they are done, too."""
        was_closed, self._is_closed = self._is_closed, True
        # After an error, the others may never come.
        if was_closed or sys.exc_info()[0] is not None:
            return
        training, is_behind = (
            self._trainings[0][0],
            self._is_uneven and not self.averager.rule.begun,
        )
        if is_behind and isinstance(training, PostLocalSGDOptimizer):
            # This worker may have had no steps left, while others begin with their first one.
            training._stages.calls.begin()
        pauses = self.averager.rule.pauses
        while self.averager.rule.begun and not pauses.pause(self.averager.rule.part, "close()"):
            with pauses.paused():
                _flush(*self._trainings[0])

    def poll(self) -> None:
        if self._is_signaled and not self._is_closed:
            self.averager.rule.part.meetings.ask_to_stop(self.averager.step)

    def save_now(self, *, between_steps: bool) -> None:
        averager, saves, part = self.averager, self._saves, self.averager.rule.part
        # The program may count something else than steps, such as epochs.
        step = averager.step if self._step == self._averager_step else self._step
        # A worker that waits at the end of an epoch must come to that end again after a resume.
        is_waiting = not between_steps and averager.step == self._averager_step
        positions = self._positions if is_waiting else {}
        notice = self._notice
        stops = notice is not None and self._together(
            lambda: notice.told_any(all_ranks(self._comm), is_asked=part.roster.is_stopping)
        )
        if stops:
            part.meetings.ask_to_stop(averager.step)
        self._flush()

        def write() -> int:
            saved_step = saves._write(step, own_steps=True, states=positions)
            if stops:
                saves._wait_for_writers()
            return saved_step

        self.saved_step = self._together(write)
        self._count += 1
        if stops:
            self._stop(self.saved_step)

    def report_loss(self, failure: RankFailure) -> None:
        """Says that a lost worker has prevented a checkpoint; raises if it ends the job."""
        self._comm.continue_without(failure.ranks)
        if self.averager.leads:
            log.warning(
                f"a worker was lost while a checkpoint was written, which may be missing: {failure}"
            )

    def _after_joined(self, step: int, *, due: bool, stops: bool) -> bool:
        """As ``after``, on a worker that has joined."""
        saves = (due or stops) and self.averager.rule.part.roster.saves_alone
        if saves:
            self._save_alone(step)
        elif stops:
            # The others may have ended already.
            with suppress(RankFailure):
                _flush(*self._trainings[0])
        if stops:
            assert self._notice is not None
            self._notice.ends = True
            self._stop(step)
        return saves

    def _save_alone(self, step: int) -> None:
        _flush(*self._trainings[0])
        self._saves._write(step, own_steps=True)

    def _stop(self, step: int) -> None:
        self._is_closed = True
        self._saves._end_preempted(step)

    @property
    def _is_signaled(self) -> bool:
        return self._notice is not None and bool(self._notice.name)

    def _note(self, step: int) -> None:
        """Remembers where the program is, for a checkpoint that is saved while it waits."""
        self._step, self._averager_step = step, self.averager.step
        self._positions = {name: sampler.state_dict() for name, sampler in self._samplers.items()}

    def _flush(self) -> None:
        """Flushes the trainings in which any worker has taken a step since the last flush."""
        own = [averager.rule.is_flushed for _, averager in self._trainings]
        found = self._together(lambda: self._comm.collect(own))
        for index, (training, averager) in enumerate(self._trainings):
            if not all(flushed[index] for flushed in found):
                _flush(training, averager)

    def _together(self, work: Callable[[], Any]) -> Any:
        return self.averager.rule.part.meetings.together(_WHERE, work)


def _flush(part: Any, averager: DecoupledAverager) -> None:
    """Flushes a training, or an averager that the program calls itself."""
    if hasattr(part, "optim"):
        part.flush()
    else:
        averager.flush(averager.rule.arenas)
