"""Telemetry for programs that do not start it themselves, in a numbered folder for each training.

A resumed training continues the last folder of the same command, model and method. If a program has
several such trainings, it is unknown which folder is whose, and each gets a new one.
"""

from __future__ import annotations

import atexit
import os
import sys
from collections import Counter
from collections.abc import Sequence
from contextlib import suppress
from functools import cache
from hashlib import sha256
from itertools import count
from pathlib import Path
from types import TracebackType
from weakref import ref

from localsgd.arrays import Arena
from localsgd.checks.folder_lock import FolderInUse, folder_at
from localsgd.comm import NON_MEMBER, Communicator, all_ranks
from localsgd.comm.support.exit_code import EXIT_CODES, Exit
from localsgd.core.averager import ModelAverager
from localsgd.core.listeners import WATCHERS, Kind, Listener
from localsgd.operations.telemetry.recorder import Recorder, warn_unrecorded
from localsgd.operations.telemetry.telemetry import Start, Telemetry

# The variable with the folder.
FOLDER = "LOCALSGD_TELEMETRY"
# A file with the digest of a training, and the number of such trainings before it in its process.
_IDENTITY = ".training"
_STARTED: Counter[str] = Counter()
# The telemetry that is not closed yet, by its id, with its file.
_OPEN: dict[int, tuple[ref[_LateTelemetry], Recorder | None]] = {}


class _LateTelemetry(Telemetry):
    """Telemetry whose job has begun before it was created, and which closes itself.

    It does so when the program ends, or has let go of the training.
    """

    def __init__(self, folder: Path, averager: ModelAverager, start: Start) -> None:
        self._earlier_start = start
        self._process = os.getpid()
        super().__init__(folder, averager, progress=False)
        # Otherwise the garbage collector would close the file before it calls ``__del__``.
        _OPEN[id(self)] = ref(self), self._recorder
        _close_all_at_the_end()

    def _start(self) -> Start:
        return self._earlier_start

    def before(self, arenas: Sequence[Arena], group: Communicator, kind: Kind, step: int) -> None:
        policy = self.averager.rule.policy
        # Synchronous workers of ``AutoSGD`` meet without a round, which would write a line.
        if policy.adjusts and policy.averages_gradients:
            self.log()
        super().before(arenas, group, kind, step)

    def end(self, error: type[BaseException] | None) -> None:
        # A forked process has a copy.
        if _OPEN.pop(id(self), None) and os.getpid() == self._process:
            self.__exit__(error)

    def __del__(self) -> None:
        self.end(None)


def _close_all(error: type[BaseException] | None) -> None:
    for reference, _ in [*_OPEN.values()]:
        if (telemetry := reference()) is not None:
            telemetry.end(error)


@cache
def _close_all_at_the_end() -> None:
    """Under MPI, an error aborts the job without exit functions."""
    earlier_hook = sys.excepthook

    def on_error(
        kind: type[BaseException], error: BaseException, trace: TracebackType | None
    ) -> None:
        _close_all(kind)
        earlier_hook(kind, error, trace)

    def on_exit() -> None:
        _close_all(SystemExit if Exit.code else None)

    sys.excepthook = on_error
    atexit.register(on_exit)


class AutomaticStart(Listener):
    """Observes an averager until its first round, and then starts its telemetry.

    At that time all ranks take part. The record begins when the averager was created or loaded.
    """

    def __init__(self, averager: ModelAverager) -> None:
        self._averager = averager
        self._folder = folder_at(os.environ[FOLDER])
        self.after_load()

    def after_load(self) -> None:
        if self._averager.comm is not NON_MEMBER:
            self._begin = Start.of(self._averager, self._averager.comm.now())

    def before(self, arenas: Sequence[Arena], group: Communicator, kind: Kind, step: int) -> None:
        averager = self._averager
        is_restart = os.environ.get("LOCALSGD_RESTART", "0") != "0"
        try:
            made = self._start(arenas, is_resumed=is_restart or averager.rule.state.was_loaded)
        except FolderInUse:
            made = self._start(arenas, is_resumed=False)
        averager.listeners.remove(self)
        if made is not None:
            made.before(arenas, group, kind, step)

    def _start(self, arenas: Sequence[Arena], *, is_resumed: bool) -> Telemetry | None:
        ranks = all_ranks(self._averager.comm)
        own = self._choose(arenas, is_resumed=is_resumed) if ranks.rank == 0 else ""
        name = ranks.collect(own)[0]
        return _LateTelemetry(self._folder / name, self._averager, self._begin) if name else None

    def _choose(self, arenas: Sequence[Arena], *, is_resumed: bool) -> str:
        """The name of this training's folder; empty if none can be made."""
        averager = self._averager
        shapes = [(name, array.shape) for arena in arenas for name, array in arena.items()]
        training = [sys.argv, type(averager).__name__, shapes]
        digest = sha256(repr(training).encode()).hexdigest()
        identity = f"{digest} {_STARTED[digest]}"
        may_continue = is_resumed and not _STARTED[digest]
        _STARTED[digest] += 1
        try:
            self._folder.mkdir(parents=True, exist_ok=True)
            name = _last_folder(self._folder, digest) if may_continue else ""
            return name or _new_folder(self._folder, identity)
        except OSError as error:
            warn_unrecorded(self._folder, error)
            return ""


def _last_folder(folder: Path, digest: str) -> str:
    """The last folder of this training, if it was the only one of its job."""
    for name in sorted(filter(str.isdecimal, os.listdir(folder)), key=int, reverse=True):
        with suppress(FileNotFoundError, NotADirectoryError):
            theirs, _, earlier = (folder / name / _IDENTITY).read_text().partition(" ")
            if theirs == digest:
                return name if earlier == "0" else ""
    return ""


def _new_folder(folder: Path, identity: str) -> str:
    """Makes the folder with the next free number."""
    for name in map(str, count(1)):
        with suppress(FileExistsError):
            (folder / name).mkdir()
            break
    (folder / name / _IDENTITY).write_text(identity)
    return name


def observe_all() -> None:
    """Records every averager that is created from now on."""
    # At once, since ``sys.exit(main())`` looks the function up before it trains.
    EXIT_CODES.use()
    WATCHERS.append(_observe)


def _observe(averager: ModelAverager) -> None:
    rule = averager.rule
    # A replacement would start its record, which is collective, long after the others.
    if rule.has_joined or not rule.is_catching_up:
        averager.listeners.append(AutomaticStart(averager))
