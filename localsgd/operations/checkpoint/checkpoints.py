"""Saves checkpoints in the background, and loads them.

Each rank copies its state between two steps and writes it to its own file in the background. When
all files are on the disk, rank 0 writes the manifest and gives the checkpoint its name. So after a
job was killed, only complete checkpoints are found. On a host with a separate disk, its first rank
does the same.
"""

from __future__ import annotations

import os
import sys
import warnings
import weakref
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from functools import partial
from typing import Any, NoReturn, Self

import numpy as np

from localsgd.arrays import Arena
from localsgd.arrays.groups import groups_in, require_all_workers
from localsgd.checks import agreed, agreed_beside, as_plain, caller_level, checked_count, workers_of
from localsgd.comm import NON_MEMBER, NotFiniteError, RankFailure, Workers, all_ranks, solo
from localsgd.comm.communicator import Communicator, Json, Request, Traffic
from localsgd.comm.errors import name_ranks
from localsgd.comm.groups.conversion import CommLike
from localsgd.comm.groups.group import Group
from localsgd.comm.support.log import log
from localsgd.core.deciding import is_fixed
from localsgd.core.listeners import OF_THREAD, averagers_on
from localsgd.core.protocols import Holder
from localsgd.core.schedules import Schedule
from localsgd.operations.checkpoint.asynchronous import AsynchronousSaver, averager_of
from localsgd.operations.checkpoint.disks import disks_of, why_unwritable
from localsgd.operations.checkpoint.files import Manifest, as_json, in_words
from localsgd.operations.checkpoint.folder import (
    CheckpointError,
    CheckpointFolder,
    lacks_room,
    on_all,
)
from localsgd.operations.checkpoint.last_step import LastStep, Reader
from localsgd.operations.checkpoint.left_out import restarting_left_out
from localsgd.operations.checkpoint.model import TrainedArrays
from localsgd.operations.checkpoint.newest import Found, newest
from localsgd.operations.checkpoint.overwritten import require_not_overwritten
from localsgd.operations.checkpoint.preemption import Notice, Preempted, require_signals
from localsgd.operations.checkpoint.rank_files import parameters_key
from localsgd.operations.checkpoint.recording import Parameters, Recorder, weights_of
from localsgd.operations.checkpoint.restart import RestartCheck
from localsgd.operations.checkpoint.savable import (
    Part,
    averager_in,
    has_mean,
    has_unaveraged_floats,
    parameters_of,
    part_of,
)
from localsgd.operations.checkpoint.soundness import Soundness
from localsgd.operations.checkpoint.states import averaged_in, load_counts, load_states, with_notes
from localsgd.operations.checkpoint.trees import nodes
from localsgd.store import weakly
from localsgd.store.tree import Arrays, flattened


class Checkpoints:
    """Saves training state in the background, and restores it bit for bit.

        saves = Checkpoints("run", {"params": arena, "training": training}, when=every(100))
        step = saves.load() or 0
        while step < steps:
            …
            training.step()
            step += 1
            saves.after(step)
        saves.close()

    With asynchronous training among the parts, workers are flushed and saved at their own steps.

    With a fault-tolerant training among the parts, the remaining workers repeat a save, or a check
    for preemption, during which one was lost. Each therefore copies the parameters, like a round. A
    checkpoint that was still being written is given up, unless it is the last one.

    A new ``Checkpoints`` continues a run if it loads it, or saves the same model and optimizer
    objects at a later step. ``keep`` deletes only that run's checkpoints, and a message names the
    others. Those of version 0.3.0 and earlier record no run; of these, the highest step is resumed.
    If a run has gone back to an earlier step while a host was away, that host's later checkpoints
    are set aside when it returns.

    Weights and optimizer state with NaN or infinity are never saved. If a checkpoint cannot be
    written, that is logged and the next one is tried; the second failure in a row raises an error.

    The check for NaN covers all arrays of the parts that an averager of the process trains, unless
    that averager has ``guard=None``. A parameter may keep the infinities with which it began. With
    ``Guard("leave out")``, saves are skipped until a round has repaired the worker.

    On a full disk, the files of killed saves are deleted first, and then the checkpoint that the
    new one would replace. The newest one that is complete on all disks always stays.

    On another number of ranks, the arrays of an averager or optimizer become the saved ranks' mean,
    and so do those of any dict that has only arrays, unless that would add NaN. Everything else
    gets the state of one saved rank. To choose another, give your object a method
    ``resized_state(saved)`` that returns the state to load; ``saved.of(rank)`` is that of a saved
    rank, and ``saved.before.size`` their number.

    You can load pretrained weights from one folder, and then resume from another, in that order.

    If any host cannot make the folder, the constructor raises an error. If it cannot write there,
    the first ``after`` or ``save`` raises, unless the disk is full and a resumed run can make room.

    If the newest checkpoint and the one before it both lack the files of a lost disk, the job
    continues from the newest as if only the remaining ranks had saved. Outer momentum and unsent
    compression errors then start from zero, and rounds in the background are dropped.

    A job that has loaded an earlier step, or starts from scratch, sets later checkpoints aside when
    it saves. An earlier ``step-….set-aside`` of the same name gets a number.

    If ``localsgd run``, torchrun or Slurm has restarted a job that has saved, and it would start
    over, it gets an error from ``load`` or from the first ``after`` or ``save``.

    With ``preemption``, a signal that arrives before this object is created still ends the program.
    Processes of a ``DataLoader`` or ``multiprocessing.Pool`` that start afterwards ignore the
    signal, but ``terminate()`` ends them. ``SIGHUP`` is left alone under ``nohup``, and if the
    program has a handler for it.

    Attributes:
        when: after which steps ``after`` saves.
        preemption: after which steps it checks whether the job was asked to stop.
    """

    _parameters_of_averagers = Parameters()

    def __init__(
        self,
        folder: str | os.PathLike[str],
        parts: Mapping[str, object],
        comm: CommLike | None = None,
        *,
        when: Schedule,
        keep: int = 2,
        configuration: Json = None,
        preemption: Schedule | None = None,
    ) -> None:
        """Collective.

        Args:
            folder: a folder that hosts share, or one on each host's own disk. Only one job at a
                time can write to it, from its first ``after`` or ``save`` until ``close``; others
                can load from it meanwhile.
            parts: what to save, by name: objects with ``state_dict`` and ``load_state_dict``,
                arenas, dicts of arrays, random generators of numpy or Python, and dicts of numbers
                and strings. They are loaded in this order. A training, an optimizer of
                ``localsgd.optim`` or a JAX model also saves its parameters, unless another part has
                them. The arrays of an averager must be in another part. An object whose state is a
                flat dict of arrays counts as a model if it has ``buffer_rules``: the rules of its
                entries that are not trained, as in ``Buffers``.
            comm: the ranks; None means ``localsgd.world()``.
            when: after which steps ``after`` saves.
            keep: the number of this run's complete checkpoints to keep, at least 1.
            configuration: settings to store with each checkpoint: numbers, strings, paths, lists
                and dicts. If they differ when a checkpoint is loaded, there is a warning.
            preemption: after which steps to check whether any rank got ``SIGTERM`` or ``SIGUSR1``,
                which batch systems send before they stop a job, or ``SIGHUP``. If so, ``after``
                saves and ends the program with exit code 75. None: signals are not handled.

        Raises:
            TypeError, ValueError: for an invalid argument.
            CheckpointError: on every rank, if the folder cannot be made, or differs between ranks.
            MismatchError: on every rank, if arguments differ.
        """
        # Every rank saves a file, also where workers consist of several.
        self._workers = _workers_in([comm, *parts.values()] if isinstance(parts, Mapping) else [])
        self._comm = self._workers.ranks if self._workers else workers_of(comm)
        # If ``comm`` was not given, the groups of the arenas, which may train different models.
        self._groups = groups_in(parts) if comm is None else []

        def prepare() -> tuple[dict[str, Part], CheckpointFolder, Json]:
            if self._comm is NON_MEMBER:
                raise ValueError("comm must be a group that this worker is in, got NON_MEMBER")
            for name, schedule in (("when", when), ("preemption", preemption)):
                if not is_fixed(schedule) and (name == "when" or schedule is not None):
                    raise TypeError(
                        f"{name} must be a schedule such as every(100), got {schedule!r}"
                    )
            if preemption is not None:
                require_signals()
            checked_count("keep", keep, at_least=1)
            if not isinstance(parts, Mapping) or isinstance(parts, Arena):
                raise TypeError(f"parts must be a dict, as in {{'params': params}}, got {parts!r}")
            made = {name: self._part(name, value) for name, value in parts.items()}
            return made, CheckpointFolder(folder, parts.values()), as_json(configuration)

        def words(made: tuple[dict[str, Part], CheckpointFolder, Json]) -> list[str]:
            how = f"{when!r}, keep={keep}, preemption={preemption!r}, {in_words(made[2])}"
            return [*(f"part {name!r}" for name in made[0]), how]

        self._parts, self._folder, self._configuration = agreed(
            self._comm, "checkpoints", prepare, words
        )
        self.when, self.preemption, self._room = when, preemption, dict[str, Any]()
        self._keep, self._is_claimed = int(keep), self._comm.joining
        # The step that this training has last saved or loaded.
        self._reached: int | None = None
        self._has_split_arenas = _has_split_arenas(parts, self._workers or self._comm)
        self._given = dict(parts)
        # The parts in the order of loading, each training after its parameters.
        self._contents: dict[str, Part] = {}
        for name, part in self._parts.items():
            if (parameters := self._parameters(name, parts[name])) is not None:
                self._contents[parameters_key(name)] = parameters
            self._contents[name] = part
        self._trained = TrainedArrays(self._contents, parts, self._parameters_of_averagers)
        weakref.finalize(self, self._trained.close)
        self._soundness = Soundness(self._contents, self._given, self._trained)
        # Why the last step is not saved, if a round is going to repair a worker.
        self._skipped: NotFiniteError | None = None
        self._has_joined = self._comm.joining
        self._restart = RestartCheck(self._folder.path, self._comm)
        self._is_free = self._prepare_folder()
        # No error yet, since the program may only load.
        self._unwritable = self._why_unwritable()
        if self._unwritable and not lacks_room(self._unwritable) and self._comm.rank == 0:
            log.warning(f"this job can only load, since {self._unwritable}")
        # A separate group, so that training rounds do not wait for the disk.
        self._writers, self._members = self._comm.split(0), tuple(self._comm.started_as)
        self._writing: Request | None = None
        # What that request runs.
        self._write_last: Callable[[Communicator], None] | None = None
        self._notice = None if preemption is None else Notice()
        self._asynchronous, workers = None, self._workers or self._comm
        if any(averager_of(part, workers) for part in parts.values()):
            self._asynchronous = AsynchronousSaver(self, parts, workers, self._notice)
        self._last_step = LastStep(weakly(self._readers))
        OF_THREAD.flush_watchers.add(self._last_step)
        self._is_closed = False
        # The program may handle an exception all the time that it has this object.
        self._outer_exception = sys.exception()

    def __repr__(self) -> str:
        parts = ", ".join(self._parts)
        return f"{type(self).__name__}({str(self._folder.path)!r}: {parts}; when={self.when!r})"

    def load(
        self,
        step: int | None = None,
        *,
        parts: Collection[str] | None = None,
        in_place: bool = True,
    ) -> int | None:
        """Loads the newest complete checkpoint, or that of a given step. Collective.

            saves.load(parts=["params"])  # everything else is left unchanged

        If a file of the newest checkpoint is missing or damaged, the previous checkpoint is loaded,
        and rank 0 warns. It also warns if the checkpoint was saved by another number of ranks or
        with another layout of hosts, or if the disk of a host is gone; ``docs/checkpoints.md``
        describes what happens then.

        If it replaces the weights of a training or an averager that it leaves out, outer momentum
        starts again. An averager of plain arrays then needs another ``begin``.

        Nothing is written, so this also works while another job saves to the folder.

        Args:
            step: the step of the checkpoint; None for the newest.
            parts: the names of the parts to load. None: all, which must be the parts that were
                saved.
            in_place: whether a nested dict, or one with other values than arrays, keeps its arrays
                and lists and gets the saved values in them. False gives it new objects. Arenas and
                flat dicts of arrays are always loaded in place.

        Returns:
            The step after which the checkpoint was saved. None if there is none, or if this worker
            is going to join a running job, from which it gets its state. In asynchronous training
            it is this worker's own step; on a worker that has joined, the step at which it did.

        Raises:
            CheckpointError: on every rank, if there are checkpoints but none is complete, if there
                is none of this step, if the newest needs a later release of localsgd, if the disks
                of the hosts have different runs, or if a job under ``--restarts`` finds none
                although it has saved.
            TypeError, ValueError, MismatchError: if a saved part does not fit, if an array to which
                the program refers cannot be filled, or if it is in two entries that were saved as
                separate arrays; nothing has changed.
        """
        if self._comm.joining:
            return None if self._saver is None else self._saver.averager.step
        self.wait()
        self._last_step.forget(self._reached)

        def prepare() -> tuple[int | None, list[str]]:
            names = list(self._parts if parts is None else parts)
            if isinstance(parts, str) or not set(names) <= set(self._parts):
                raise ValueError(f"parts must be some of {list(self._parts)}, got {parts!r}")
            return None if step is None else checked_count("step", step, at_least=0), names

        wanted, names = agreed(
            self._comm, "steps", prepare, lambda w: [f"step {w[0]}", f"parts {sorted(w[1])}"]
        )
        averaged: list[str] = []
        found = newest(self._folder, self._comm, wanted, names, self._workers)
        if found is not None:
            saved = found.manifest.parts
            both = [name for name in names if name in saved]
            if len(both) < len(names) or (parts is None and len(both) < len(saved)):
                raise ValueError(
                    f"parts must be {list(saved)}, got {names}; load(parts={both}) loads the "
                    "common ones"
                )
            takes_mean = found.saved is not None and not found.saved.same_size
            if takes_mean:
                require_all_workers(self._groups, self._comm, "Checkpoints")
            last_averaged = self._trained.last_averaged
            with restarting_left_out(self._given, self._contents, names, last_averaged):
                averaged = self._take_over(found, names, in_place=in_place)
            self._reached = found.manifest.step
            self._last_step.forget(self._reached)
            # The mean of what may be several models begins a new run, so ``keep`` spares them.
            if not (takes_mean and self._has_split_arenas):
                self._folder.continue_from(found.manifest, is_whole=len(both) == len(saved))
        self._restart.note_load(None if found is None else found.manifest.step)
        if self._comm.rank == 0:
            for text in self._warnings(found, names, averaged):
                warnings.warn(text, stacklevel=caller_level())
        if found is None:
            return None
        if self._asynchronous is None:
            return found.manifest.step
        steps = found.manifest.steps or (found.manifest.step,)
        own = steps[(self._workers or self._comm).rank % len(steps)]
        self._asynchronous.resume(own, found.manifest.step, is_uneven=len(steps) > 1)
        return own

    def after(self, step: int) -> bool:
        """Saves a checkpoint if one is due after this step. Collective when due.

        In asynchronous training, it also takes part in a checkpoint that is due on another worker.

        Returns:
            Whether a checkpoint was started.

        Raises:
            Preempted: a SystemExit with code 75, on every rank, if one was asked to stop; a sound
                checkpoint is complete.
            TypeError, CheckpointError, MismatchError, NotFiniteError: like ``save``. If another job
                writes to the folder, or a host cannot, already at the first call.
            ValueError: like ``save``, already in the first calls.
        """
        self._skipped = None
        require_not_overwritten(self._folder.path, self._contents.values())
        if self._trained.steps_to_check:
            self._trained.check_step()
        if self._comm.called is None:
            self._claim(step)
        if self._saver is not None:
            return self._saver.after(step)
        if self._asynchronous is not None and step <= self._asynchronous.saved_step:
            return False
        step, told = as_plain(step), False
        self._folder.record_step(step)
        if self._notice is not None and self.preemption is not None and self.preemption.due(step):
            told = self._surviving(partial(self._is_told, self._notice))
        due = (told or self.when.due(step)) and self._comm.called is None
        if due:
            self.save(step)
        elif self._asynchronous is None and isinstance(step, int):
            self._last_step.note(step)
        if told:
            self._end_preempted(step)
        return due and self._skipped is None

    def _is_told(self, notice: Notice) -> bool:
        with self._counting_wait():
            return notice.told_any(self._comm)

    @property
    def _survival(self) -> Holder | None:
        """That of a fault-tolerant training of these ranks among the parts."""
        for part in self._given.values():
            if (averager := averager_in(part)) is not None:
                survival: Holder | None = getattr(part, "survival", None)
                if survival is not None and all_ranks(averager.comm) is self._comm:
                    return survival
        return None

    def _surviving[T](self, work: Callable[[], T]) -> T:
        """If a fault-tolerant training loses a worker during this work, the others repeat it."""
        survival = self._survival
        return work() if survival is None else survival.hold(work)

    @contextmanager
    def _counting_wait(self) -> Iterator[None]:
        """Adds the time of one collective to the metrics of the trainings of these ranks."""
        before = self._comm.traffic
        yield
        spent = self._comm.traffic - before
        # Further calls are rounds in the background, which count their own waiting.
        if spent.calls == 1:
            waiting = Traffic(seconds=spent.seconds, waited_s=spent.waited_s)
            for averager in averagers_on(self._comm):
                averager.rule.rounds.checkpoint_traffic += waiting

    def _end_preempted(self, step: int) -> NoReturn:
        """Ends the program with the checkpoint of this step, or the last one if it was skipped."""
        if self._skipped is not None and self._reached is not None:
            self._skipped = None
            step = self._reached
        self._restart.interrupt()
        self._close(saves_last_step=False)
        raise Preempted(step)

    def save(self, step: int) -> None:
        """Copies the current state and starts writing it in the background. Collective.

        Waits first if the previous checkpoint is still being written. Asynchronous training is
        flushed first, and its workers may pass different steps; the largest names the checkpoint.
        A worker that has joined such a job saves only if no original worker is left.

        Raises:
            TypeError: for a state that cannot be saved.
            ValueError: if the parts lack an array that their averager gets, or if a load from
                another folder has overwritten what they had just loaded from this one.
            NotFiniteError: on every rank, if weights or optimizer state have NaN or infinity. With
                ``Guard("leave out")``, such weights only skip this checkpoint.
            CheckpointError: on every rank, if neither this checkpoint nor the previous one could be
                written, or another job writes to the folder.
            MismatchError: on every rank, if the steps differ, or another rank could not copy its
                state.
        """
        begin_s = self._comm.computed()
        self._last_step.forget(as_plain(step))
        if self._asynchronous is not None:
            self._asynchronous.save(step)
        elif self._comm.called is None:
            self._surviving(partial(self._write, step))
            if self._survival is not None and self._skipped is None:
                self._last_step.note_unfinished(as_plain(step))
        paused_s = self._comm.computed() - begin_s
        for averager in averagers_on(self._comm):
            averager.rule.rounds.saving_s += paused_s
            for listener in tuple(averager.listeners):
                listener.note({"kind": "save", "step": as_plain(step), "took_s": paused_s})

    def _write(
        self, step: int, *, own_steps: bool = False, states: Mapping[str, Any] | None = None
    ) -> int:
        """Starts a checkpoint, and returns its step. Collective.

        Args:
            own_steps: whether the steps of the workers may differ.
            states: states to save instead of the current ones, by the name of their part.
        """
        if self._is_closed:
            raise CheckpointError(f"{self!r} is closed: make a new one to save again")
        refusal = ""
        try:
            self._claim(step)
        except CheckpointError as error:
            # The other ranks may not know of it.
            refusal = str(error)
        has_failed = self._wait_for_failure() is not None
        if self._members != tuple(self._comm.started_as):
            self.regroup()
            # Workers that have joined do not know of it.
            has_failed = False
        self._skipped = None
        # The names of the first weights, and of the first optimizer state, that are not finite.
        spoiled = ["", ""]
        self._trained.watch_others()
        given = [*filter(None, map(averager_in, self._given.values()))]
        weights = [(it, weights_of(it, is_given=False)) for it in self._trained.others()]
        weights += [
            (it, weights_of(it, is_given=True)) for it in given if it.comm is not NON_MEMBER
        ]

        def prepare() -> tuple[int, Any, Arrays]:
            own = checked_count("step", step, at_least=0)
            require_not_overwritten(self._folder.path, self._contents.values())
            whole = {name: part.state() for name, part in self._contents.items()}
            current = self._trained.completed(whole)
            if self._soundness.policy is not None:
                spoiled[0] = self._soundness.spoiled_weights(whole)
                spoiled[1] = self._soundness.spoiled_optimizer(whole)
            averaged = self._trained.averaged
            parameters = self._parameters_of_averagers
            recorder = Recorder(self._contents, self._given, parameters, weights, averaged)
            sections = recorder.sections(current)
            current = with_notes(self._contents, self._given, current, averaged, sections)
            value, arrays = flattened({**current, **(states or {})})
            return own, value, self._copied(arrays)

        lines = [] if own_steps else [f"step {step}"]
        with self._counting_wait():
            (step, value, arrays), are_alike = agreed_beside(
                self._comm, "checkpoints", prepare, lambda _: lines, lambda _: [refusal, *spoiled]
            )
        if refusal or any(spoiled) or not are_alike:
            refusals, of_ranks = zip(*self._comm.collect([refusal, spoiled]), strict=True)
            if any(refusals):
                raise CheckpointError(next(filter(None, refusals)))
            self._skip_or_raise(step, of_ranks)
            return step
        steps = (self._workers or self._comm).collect(step) if own_steps else [step]
        step, differing = max(steps), tuple(steps) if len(set(steps)) > 1 else ()
        workers = str(self._workers.parts) if self._workers else ""
        hosts, parts = str(self._comm.topology), tuple(self._parts)
        disks = self._disks if any(self._disks) else ()
        manifest = Manifest(step, hosts, parts, self._configuration, (), workers, differing, disks)

        def write(comm: Communicator) -> None:
            try:
                placed = self._folder.with_lineage(comm, manifest, has_joined=self._has_joined)
                self._folder.write(comm, placed, value, arrays, self._reached, self._keep)
            except CheckpointError as error:
                if comm.rank == 0:
                    log.warning(str(error))
                raise
            self._reached = step

        self._write_last = write
        self._writing = self._writers.start(write)
        if has_failed:
            self.wait()
        return step

    def _skip_or_raise(self, step: int, spoiled: Sequence[Sequence[str]]) -> None:
        """Refuses a checkpoint, given the spoiled weights and optimizer state of each rank."""
        rank = next(rank for rank, names in enumerate(spoiled) if any(names))
        error = NotFiniteError(
            f"step {step} is not saved, since rank {rank} has NaN or infinity in "
            f"{next(filter(None, spoiled[rank]))}; earlier checkpoints are unaffected",
            [(int(any(names)), 0) for names in spoiled],
        )
        # A round resets an optimizer only together with the weights.
        is_repairable = all(weights or not optimizer for weights, optimizer in spoiled)
        if self._soundness.policy != "leave out" or not is_repairable:
            raise error
        self._skipped = error
        if self._comm.rank == 0:
            log.warning(str(error))

    def wait(self) -> None:
        """Waits until the checkpoint that is being written is complete. Collective.

        Raises:
            CheckpointError: on every rank, if it could not be written; earlier ones are unaffected.
        """
        try:
            self._wait_for_writers()
        except RankFailure as failure:
            if self._saver is None:
                raise
            self._saver.report_loss(failure)

    def _wait_for_writers(self) -> None:
        if self._writing is not None:
            writing, self._writing = self._writing, None
            self._write_last = None
            writing.wait()

    def _wait_for_failure(self) -> Callable[[Communicator], None] | None:
        """As ``wait``, but a checkpoint that has failed is returned, as a function to write it."""
        write = self._write_last
        try:
            self.wait()
        except CheckpointError:
            return write
        except RankFailure as failure:
            # Once the training has recovered, the next save or ``close`` writes a new checkpoint.
            if self._survival is None or self._members == tuple(self._comm.started_as):
                raise
            if self._comm.rank == 0:
                log.warning(f"a checkpoint was given up: {failure}")
        return None

    def regroup(self) -> None:
        """Continues with the remaining ranks of the group; ``Survival`` calls it. Collective.

        A checkpoint that was being written is given up, unless all had finished it.
        """
        with suppress(RankFailure, CheckpointError):
            self._wait_for_writers()
        self._writers.close()
        self._disks = disks_of(self._folder.path, self._comm)
        self._writers, self._members = self._comm.split(0), tuple(self._comm.started_as)

    def close(self) -> None:
        """Saves the last step, waits for it, and lets other jobs write to the folder. Collective.

        That is the last step that ``after`` has seen. It is saved if all ranks are at that step,
        and if only a flush has changed the weights since; otherwise rank 0 logs why not. Nothing
        new is saved while an exception is raised, or in asynchronous training. A job that you stop
        early and continue later stays bit for bit only if it does not flush before this save.

        Raises:
            CheckpointError: on every rank, if it cannot be written at a second try either.
            NotFiniteError: on every rank, if the last step has NaN or infinity.
        """
        self._close(saves_last_step=sys.exception() is self._outer_exception)

    def _close(self, *, saves_last_step: bool) -> None:
        try:
            try:
                if self._asynchronous is not None:
                    self._asynchronous.close()
                elif saves_last_step and not self._is_closed and self._comm.called is None:
                    self._save_last_step()
            finally:
                if self._notice is not None:
                    self._notice.forget()
            self._complete_write()
            skipped, self._skipped = self._skipped, None
            if skipped is not None:
                raise skipped
            self._restart.finish(self._reached)
        finally:
            self._is_closed = True
            self._last_step.forget(None)
            self._trained.close()
            self._folder.release()
            self._writers.close()

    def _complete_write(self) -> None:
        """As ``wait``, with a second try."""
        if (write := self._wait_for_failure()) is not None:
            self._writing = self._writers.start(write)
            self.wait()

    def _write_last_step(self) -> None:
        """In a fault-tolerant training, it is complete afterwards, and may be repeated."""
        if (unfinished := self._last_step.unfinished) is not None:
            self._complete_write()
            if all(self._comm.collect(self._reached == unfinished, label="close()")):
                return
        if (step := self._last_step.step_to_save(self._comm)) is not None:
            self.save(step)
            if self._survival is not None:
                self._complete_write()

    def _save_last_step(self) -> None:
        try:
            if self._last_step.has_step:
                self._surviving(self._write_last_step)
            else:
                self._write_last_step()
        except NotFiniteError:
            self._wait_for_failure()
            raise
        except RankFailure as failure:
            # The job itself has its result, and continues without the worker.
            if not (isinstance(self._comm, Group) and self._comm.transport.fault_tolerant):
                raise
            log.warning(f"the last step is not saved: {failure}")

    def _readers(self) -> Sequence[Reader] | None:
        """Those of the weights; None if only the program's own objects can have them."""
        self._trained.watch_others()
        readers = self._trained.readers()
        return None if not readers and self._trained.has_foreign_parts else readers

    def __enter__(self) -> Self:
        return self

    def __exit__(self, kind: object, *error: object) -> None:
        """Calls ``close``; not after an exception, since the other ranks may be elsewhere."""
        if kind is None:
            self.close()

    @property
    def _saver(self) -> AsynchronousSaver | None:
        """What decides when to save, once asynchronous training has begun."""
        saver = self._asynchronous
        return saver if saver is not None and saver.averager.rule.begun else None

    def _prepare_folder(self) -> bool:
        """Makes the folder; returns whether it is certain that no other job has it. Collective."""
        self._disks = disks_of(self._folder.path, self._comm)
        # A worker that joins a running job finds the folder locked by that job.
        first = self._comm.rank in self._disks and not self._comm.joining
        path = str(self._folder.path)
        found = on_all(
            self._comm, self._unusable, lambda: [path, self._folder.prepare() if first else True]
        )
        for rank, (theirs, _) in enumerate(found):
            neighbour = self._comm.topology.neighbours(rank)[0]
            if theirs != found[neighbour][0]:
                require_all_workers(self._groups, self._comm, "Checkpoints")
                raise CheckpointError(
                    f"{self._unusable}: it must be the same on every rank, got "
                    f"{found[neighbour][0]} on rank {neighbour} and {theirs} on rank {rank}"
                )
        return all(is_free for _, is_free in found)

    def _why_unwritable(self) -> str:
        """As ``why_unwritable``, once the files of killed saves are gone. Collective."""
        problem = why_unwritable(self._folder.path, self._comm)
        if not problem or not self._is_free:
            return problem
        if self._comm.rank in self._disks:
            self._folder.remove_leftovers()
        self._comm.barrier()
        return why_unwritable(self._folder.path, self._comm)

    def _claim(self, step: int) -> None:
        """Locks the folder for this job, before its first checkpoint.

        Collective if another job had locked it at the start. Otherwise, only the first rank of the
        disk raises an error if another job has locked it since.
        """
        if not self._is_claimed:
            # A save refuses other values than integers.
            first_step = plain if isinstance(plain := as_plain(step), int) else 0
            self._restart.require_progress(first_step)
            # A save makes room by removing an older checkpoint of the run that was loaded.
            may_make_room = lacks_room(self._unwritable) and self._reached is not None
            if self._unwritable and not may_make_room:
                raise CheckpointError(f"{self._unusable}: {self._unwritable}")
            work = self._folder.claim if self._comm.rank in self._disks else lambda: None
            on_all(solo() if self._is_free else self._comm, self._unusable, work)
            self._is_claimed = True
            self._restart.begin(first_step)

    @property
    def _unusable(self) -> str:
        return f"the folder {self._folder.path} cannot be used"

    def _part(self, name: str, value: object) -> Part:
        """How to save an object; ``localsgd.torch`` knows more kinds."""
        if not isinstance(name, str) or not name:
            raise TypeError(f"names of parts must be strings, got {name!r}")
        return part_of(name, value)

    def _parameters(self, name: str, value: object) -> Part | None:
        """How to save the parameters that an object trains, if it trains any."""
        return parameters_of(name, value)

    def _copied(self, arrays: Arrays) -> Arrays:
        """Copies arrays, into the memory of the last copies if they fit, which is twice as fast."""
        room, self._room = self._room, {}
        for name, array in arrays.items():
            own = room.get(name)
            if own is None or (own.shape, own.dtype) != (array.shape, array.dtype):
                own = np.empty_like(array)
            own[...] = array
            self._room[name] = own
        return dict(self._room)

    def _take_over(self, found: Found, names: Sequence[str], *, in_place: bool) -> list[str]:
        """Loads these parts, or none if one fails on any rank; returns the averaged dicts."""
        if found.lost and self._asynchronous is not None:
            adapt = self._asynchronous.without_fragments
        else:
            adapt = None
        self._trained.forget_calls()
        averaged = load_states(
            self._contents, names, found, self._folder.path, self._comm, adapt, in_place=in_place
        )
        self._trained.start(averaged_in(found.states, names))
        self._soundness.note_loaded(found.states)
        load_counts({name: self._given[name] for name in names}, found.states)
        return averaged

    def _warnings(
        self, found: Found | None, names: Sequence[str], averaged: Sequence[str]
    ) -> Iterator[str]:
        """What to say of misnamed and damaged checkpoints, other settings, and other ranks."""
        if found is None:
            if misnamed := self._folder.misnamed():
                yield (
                    f"nothing is loaded: no checkpoint in {self._folder.path} has a name such as "
                    f"step-000000120, but these look like checkpoints: {', '.join(misnamed)}"
                )
            return
        manifest = found.manifest
        for problem in found.problems:
            yield f"skipped a checkpoint:  {problem}"
        if name := self._without_weights(found, names):
            yield (
                f"the checkpoint has no parameters for {name!r}, since an earlier release has "
                "saved it without them: they keep their current values"
            )
        if in_words(manifest.configuration) != in_words(self._configuration):
            yield (
                f"the checkpoint was saved with configuration {manifest.configuration}; this "
                f"training continues with {self._configuration}"
            )
        if found.lost:
            yield (
                f"no host has the file of {name_ranks(found.lost)} of step {manifest.step}, so all "
                "workers continue with the model and optimizer of the remaining ones. Outer "
                "momentum and what compression had not sent start again, and the run does not "
                f"continue bit for bit. To start from scratch, remove {self._folder.path} on all "
                "hosts"
            )
        elif found.saved is not None:
            changes = "" if found.saved.same_size else self._unaveraged(names, averaged)
            if averaged:
                changes += (
                    f". Floats in {', '.join(map(repr, averaged))} get the mean of the saved ranks"
                )
            yield (
                f"the checkpoint was saved by {len(manifest.files)} ranks on hosts "
                f"{manifest.hosts}; {self._comm.size} continue with it on hosts "
                f"{self._comm.topology}{changes}"
            )

    def _without_weights(self, found: Found, names: Sequence[str]) -> str:
        """The name of a part with arenas, if the whole checkpoint has no parameters at all."""
        optimizers = [
            name
            for name in names
            if hasattr(getattr(self._given[name], "optim", self._given[name]), "arenas")
        ]
        others = [state for name, state in found.states.items() if name not in optimizers]
        is_whole = len(names) == len(found.manifest.parts)
        return (
            optimizers[0]
            if optimizers and is_whole and not any(map(has_mean, nodes(others)))
            else ""
        )

    def _unaveraged(self, names: Sequence[str], averaged: Sequence[str]) -> str:
        """A sentence on the first of these parts that may be a model, but did not get the mean."""
        for name in names:
            if name not in averaged and has_unaveraged_floats(self._parts[name]):
                return (
                    f". Each gets {name!r} from one saved rank, since it has more than arrays, and "
                    "no averager or training among the parts has averaged them"
                )
        return ""


def _workers_in(values: Iterable[object]) -> Workers | None:
    """The workers of several ranks that a group, an arena or a training belongs to, if any do."""
    for value in values:
        each = value[0] if isinstance(value, Sequence) and value else value
        comm = getattr(getattr(each, "averager", each), "comm", each)
        if isinstance(comm, Workers):
            return comm
    return None


def _has_split_arenas(parts: Mapping[str, object], comm: Communicator) -> bool:
    """Whether an arena has another group, so the saved ranks may have had different models."""
    groups = groups_in(parts)
    if comm.size == 1:
        # A group that was split from it looks like ``solo()``.
        groups = [node.comm for node in nodes(parts) if isinstance(node, Arena)]
    return any(group is not comm for group in groups)
