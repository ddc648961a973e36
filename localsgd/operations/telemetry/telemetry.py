"""``Telemetry``: writes every round and step of one rank as lines of JSON.

It only observes training and does not change it. The package's docstring describes the lines.
"""

from __future__ import annotations

import math
import os
import socket
import time
import warnings
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Protocol

import numpy as np

from localsgd.arrays import Arena
from localsgd.checks import caller_level
from localsgd.checks.folder_lock import FolderInUse, Unwritable, folder_at, hold_folder
from localsgd.comm import NON_MEMBER, Communicator, Traffic, all_ranks
from localsgd.core.averager import ModelAverager
from localsgd.core.listeners import Kind, Listener, Round
from localsgd.core.options.metrics import Spread
from localsgd.core.schedules import Schedule
from localsgd.operations.telemetry.lines import OWN_FIELDS
from localsgd.operations.telemetry.live import Progress
from localsgd.operations.telemetry.recorder import Recorder, warn_unrecorded

_QUESTIONS = 8


class Training(Protocol):
    """An object with an averager, such as an optimizer wrapper."""

    @property
    def averager(self) -> Any: ...


@dataclass(frozen=True)
class Start:
    """The moment from which a job is recorded, with the averager's totals until then."""

    step: int
    at_s: float
    traffic: Traffic
    seconds: Mapping[str, float]

    @classmethod
    def of(cls, averager: ModelAverager, at_s: float) -> Start:
        return cls(averager.step, at_s, averager.comm.traffic, _other_seconds(averager))


class Telemetry(Listener):
    """Records what one rank does and how long it waits, in ``rank-R.jsonl`` of a folder.

        with Telemetry("runs/a", training) as telemetry:
            for batch in batches:
                …
                training.step()
                telemetry.log(loss=loss)

    Attributes:
        averager: the averager that is observed.
    """

    def __init__(
        self,
        folder: str | Path,
        training: Training | ModelAverager,
        *,
        spread: Schedule | None = None,
        total_steps: int | None = None,
        progress: bool | None = None,
        clock: Callable[[], float] | None = None,
    ) -> None:
        """Collective, to align the ranks' clocks.

        A replacement for a lost worker writes no telemetry. A worker that joins asynchronous
        training writes its own, unless the job is already using that folder.

        Args:
            folder: where the ranks write their files. It is created if necessary, and existing
                files are continued. Hosts may share it or have their own.
            training: an optimizer wrapper or an averager.
            spread: measures how far the workers are from their mean before rounds of all workers;
                ``every(10)`` means every tenth. It costs another average and two copies of the
                parameters. None never measures it.
            total_steps: the step at which training ends, for the progress bar on rank 0's terminal
                and the time left in ``localsgd status``.
            progress: whether to show the bar; None shows it if rank 0 writes to a terminal.
            clock: returns the time in seconds; None means the clock of the workers' group.

        Raises:
            TypeError: on every rank, if there is no averager of ``localsgd.averagers``.
            ValueError: on every rank, for ``spread`` with fragments or asynchronous training.
            MismatchError: on every rank, if ``spread`` differs.
            ValueError: on every rank, if another job writes to the folder.

        Warns:
            UserWarning: if a file cannot be written; training continues without it.
        """
        self.averager = _averager_of(training)
        self._comm = self.averager.comm
        self._recorder: Recorder | None = None
        self._is_open = False
        # The traffic of other groups since the beginning, minus this group's before it.
        self._elsewhere = Traffic()
        self._measured: dict[str, float] = {}
        self._waited_s = 0.0
        self._progress: Progress | None = None
        self._words: list[str] = []
        self._ending: dict[str, str] = {}
        self._has_trained = False
        if self._comm is NON_MEMBER:
            return
        self._clock = clock = self._comm.computed if clock is None else clock
        self._spread = Spread(self.averager, spread)
        self._mark = clock()
        self._before_s: Mapping[str, float] = _other_seconds(self.averager)
        rule = self.averager.rule
        if rule.has_joined:
            with suppress(FolderInUse):
                self._begin_record(folder_at(folder), total_steps, progress)
        elif not rule.is_catching_up:
            self._begin_record(folder_at(folder), total_steps, progress)
        self._is_open = True
        self.averager.listeners.append(self)

    def _begin_record(self, place: Path, total_steps: int | None, progress: bool | None) -> None:
        """Collective."""
        ranks = all_ranks(self._comm)
        topology, rank = ranks.topology, ranks.rank
        alignment = aligned(ranks, self._clock)
        may_write = self._hold(place, ranks)
        self._mark = self._clock()
        start = self._start()
        self._elsewhere -= start.traffic
        self._before_s = start.seconds
        first = {
            "kind": "run",
            "rank": rank,
            "size": ranks.size,
            "layout": [list(ranks) for ranks in topology.hosts],
            "host": topology.host_of[rank],
            "name": socket.gethostname(),
            "process": os.getpid(),
            "averager": repr(self.averager),
            "step": start.step,
            "total_steps": total_steps,
            "warmup_steps": self.averager.counting.initial_steps,
            "has_outer_step": self.averager.outer is not None,
            "has_codec": _has_codec(self.averager),
            "begin_s": start.at_s,
            **alignment,
        }
        path = place / f"rank-{rank}.jsonl"
        try:
            self._recorder = Recorder(path, first) if may_write else None
        except OSError as error:
            warn_unrecorded(path, error)
        if rank == 0:
            self._progress = Progress.on_terminal(place, total_steps, progress)

    def _start(self) -> Start:
        return Start.of(self.averager, self._mark)

    def _hold(self, folder: Path, ranks: Communicator) -> bool:
        """Locks the folder; returns whether it can be written to. Collective."""
        try:
            self._has_folder = hold_folder(folder, ranks)
        except Unwritable as error:
            if ranks.rank == 0:
                warn_unrecorded(folder, error)
            return False
        return True

    def _write(self, line: Mapping[str, Any]) -> None:
        self._has_trained |= line["kind"] != "load"
        # A rank without a file still takes part in measuring the spread.
        if self._recorder is not None:
            self._recorder.write(line)

    def _totals(self) -> dict[str, float]:
        """The time for gradients and checkpoints since this object was made, unless it is 0."""
        return {
            name: round(seconds - self._before_s[name], 6)
            for name, seconds in _other_seconds(self.averager).items()
            if seconds != self._before_s[name]
        }

    def log(self, **values: Any) -> None:
        """Records the last step with some numbers, such as ``loss=0.7``. Not collective.

        A name whose value is None is left out.

        Raises:
            TypeError: for a value that is neither JSON nor a number or an array.
            ValueError: for a name that telemetry uses itself, such as ``kind``.
        """
        if not self._is_open:
            if self._comm is not NON_MEMBER:
                warnings.warn("nothing is logged after close()", stacklevel=caller_level())
            return
        if taken := OWN_FIELDS & values.keys():
            raise ValueError(f"names must not be {sorted(OWN_FIELDS)}, got {min(taken)!r}")
        step, moved = self.averager.step, self._comm.traffic + self._elsewhere
        host_bytes = moved.host_read + moved.host_written
        self._write(
            {
                "kind": "step",
                "step": step,
                "at_s": self._clock(),
                "sent": moved.sent,
                "host_bytes": host_bytes,
                "waited_s": round(moved.waited_s, 6),
                "comm_calls": moved.calls,
                **self._totals(),
                **{name: value for name, value in values.items() if value is not None},
            }
        )
        if self._progress is not None:
            nbytes, loss = moved.sent + host_bytes, values.get("loss")
            self._progress.show(step, self.averager.rounds, nbytes, loss, self._words)

    def before(self, arenas: Sequence[Arena], group: Communicator, kind: Kind, step: int) -> None:
        """Called by the averager before a round."""
        self._mark, self._measured, self._waited_s = self._clock(), {}, 0.0
        if self._spread.is_due(group):
            # This average already waits for the slowest worker.
            before = self._comm.traffic.waited_s
            self._spread.before(arenas, group, kind, step)
            self._measured = self._spread.measured
            self._waited_s = self._comm.traffic.waited_s - before

    def after(self, arenas: Sequence[Arena], held: Round) -> None:
        """Called by the averager after a round."""
        if not self._is_open:
            return
        now, traffic = self._clock(), held.traffic
        if held.group is not self._comm:
            self._elsewhere += traffic
        self._write(
            {
                "kind": held.kind,
                "step": held.step,
                "workers": all_ranks(held.group).size,
                "is_global": held.group.size == self._comm.size,
                "delay": _delay_of(self.averager, held),
                "calls": traffic.calls,
                "begin_s": self._mark,
                "end_s": now,
                "comm_s": traffic.seconds + self._waited_s,
                "waited_s": traffic.waited_s + self._waited_s,
                "total_waited_s": round((self._comm.traffic + self._elsewhere).waited_s, 6),
                "sent": traffic.sent,
                "received": traffic.received,
                "control": traffic.control,
                "host_read": traffic.host_read,
                "host_written": traffic.host_written,
                **self._totals(),
                **self._measured,
            }
        )
        self._mark, self._measured, self._waited_s = now, {}, 0.0
        self._spread.after(arenas, held)

    def after_load(self) -> None:
        """Called by the averager; a job that has not trained yet begins at the loaded step."""
        if not self._has_trained:
            self._before_s = _other_seconds(self.averager)
            self._write({"kind": "load", "step": self.averager.step})

    def note(self, line: Mapping[str, Any]) -> None:
        """Called by the averager for events other than rounds."""
        if line["kind"] == "save":
            line = {**line, "step": self.averager.step, "at_s": self._clock(), **self._totals()}
        self._write(line)
        if line["kind"] == "take":
            copies, since = f"{line['copies']} of {self._comm.size}", line["since"]
            self._words = [f"last merge of {copies}, {since} steps after the previous one"]

    def close(self) -> None:
        """Writes the totals and stops observing. Not collective."""
        if self._is_open:
            self._is_open = False
            self.averager.listeners.remove(self)
            end = {"kind": "end", "step": self.averager.step, "at_s": self._clock(), **self._ending}
            self._write({**end, **self._totals(), **vars(self._comm.traffic + self._elsewhere)})
        if self._recorder is not None:
            self._recorder.close()
            self._recorder = None
        if self._progress is not None:
            self._progress.close()
            self._progress = None

    def __deepcopy__(self, memo: object) -> Telemetry:
        """Returns this object, so that a copied averager is observed as well."""
        return self

    def __enter__(self) -> Telemetry:
        return self

    def __exit__(self, kind: type[BaseException] | None, *error: object) -> None:
        if kind is not None:
            self._ending = {"error": kind.__name__}
        self.close()


def _averager_of(training: Any) -> ModelAverager:
    found = training
    while not isinstance(found, ModelAverager) and hasattr(found, "averager"):
        found = found.averager
    if not isinstance(found, ModelAverager):
        raise TypeError(f"training must have an averager of localsgd.averagers, got {training!r}")
    return found


def _other_seconds(averager: ModelAverager) -> dict[str, float]:
    rounds = averager.rule.rounds
    return {"gradients_s": rounds.gradient_traffic.seconds, "saving_s": rounds.saving_s}


def _has_codec(averager: ModelAverager) -> bool:
    """Whether the program has asked for compression, which acts only between hosts."""
    rule = averager.rule
    codecs = (getattr(rule, "codec", None), rule.policy.gradient_codec)
    return rule.arrays.codec_description != "none" or any(codec is not None for codec in codecs)


def _delay_of(averager: ModelAverager, completed: Round) -> int:
    """The number of local steps during which a round has run in the background."""
    streaming = getattr(averager.rule, "streaming", None)
    is_blocking = completed.kind == "flush" or completed.step <= averager.counting.initial_steps
    return 0 if streaming is None or is_blocking else int(streaming.delay)


def aligned(comm: Communicator, clock: Callable[[], float]) -> dict[str, float]:
    """Measures the offset between this rank's clock and that of rank 0. Collective.

    Each rank asks rank 0 for its time, several times, and uses the fastest answer. It assumes that
    the time was read in the middle between question and answer, so it is wrong by at most half of
    the round trip. Clocks that run at different speeds drift apart later.

    Returns:
        ``offset_s``: what to add to a time of this rank's clock to get that of rank 0's;
        ``error_s``: the largest possible error of it; ``origin_s``: what rank 0's clock showed at
        ``origin_unix_s``, in seconds since 1970.

    Source: Cristian, Probabilistic clock synchronization (1989), section 3.
    """
    origin_s, unix_s = comm.collect([clock(), time.time()])[0]
    offset_s, error_s = 0.0, 0.0 if comm.rank == 0 else math.inf
    times, nothing = np.zeros(1), np.zeros(1)
    for rank in range(1, comm.size):
        for _ in range(_QUESTIONS):
            if comm.rank == 0:
                comm.exchange({}, {rank: nothing})
                times[0] = clock()
                comm.exchange({rank: times}, {})
            elif comm.rank == rank:
                asked = clock()
                comm.exchange({0: nothing}, {})
                comm.exchange({}, {0: times})
                answered = clock()
                if (answered - asked) / 2 < error_s:
                    error_s = (answered - asked) / 2
                    offset_s = float(times[0]) - (asked + answered) / 2
    return {
        "offset_s": offset_s,
        "error_s": error_s,
        "origin_s": origin_s,
        "origin_unix_s": unix_s,
    }
