"""Decides whether the end of a job can still save its last step.

Each ``after`` reads a few values of the weights. If they differ at the end, apart from flushes, the
program has trained on, restored other weights or merged adapters, and they are not of that step.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Sequence
from contextlib import suppress
from functools import partial, reduce
from operator import getitem
from random import Random
from typing import Any

import numpy as np

from localsgd.arrays import Arena
from localsgd.comm.communicator import Array, Communicator
from localsgd.comm.support.log import log
from localsgd.operations.checkpoint.trees import KeyPath

# So many values are read, of each of so many arrays.
_VALUES = 16
_ARRAYS = 16

# Returns an array or a tensor, or None. With True, it first looks for the weights again.
type Reader = Callable[[bool], Any]


def some_of[T](candidates: Collection[T], count: int = _ARRAYS) -> list[T]:
    """The same choice for the same candidates; it follows no pattern that layers could have."""
    return Random(0).sample(list(candidates), min(count, len(candidates)))


def _places(size: int) -> Array:
    return np.linspace(0, size - 1, _VALUES).astype(np.intp)


def arena_readers(arena: Arena) -> list[Reader]:
    sizes = {name: part.stop - part.start for name, part in arena.layout.parts.items()}
    names = some_of([name for name, size in sizes.items() if size])
    if not names:
        return []
    sample = arena.sampler({name: _places(sizes[name]) for name in names})
    return [lambda _: sample()]


def entry_readers(find_tree: Callable[[], Any], paths: Collection[KeyPath]) -> list[Reader]:
    """Readers of the arrays that are at these paths, which the program may replace."""
    return [partial(_read_entries, find_tree, some_of(paths))] if paths else []


def _read_entries(find_tree: Callable[[], Any], paths: Sequence[KeyPath], _: bool) -> list[bytes]:
    tree = find_tree()
    samples = []
    for path in paths:
        with suppress(LookupError, TypeError, AttributeError):
            array = reduce(getitem, path, tree)
            samples.append(array.flat[:: array.size // _VALUES | 1].tobytes())
    return samples


class LastStep:
    """The last step that ``after`` has seen and not saved.

    Args:
        find_readers: returns those of all weights; None if they cannot be found.

    Attributes:
        unfinished: that step if its checkpoint was started, but may be lost with a worker.
    """

    def __init__(self, find_readers: Callable[[], Sequence[Reader] | None]) -> None:
        self._find_readers = find_readers
        self._readers: Sequence[Reader] | None = None
        self._step: int | None = None
        self._saved_step: int | None = None
        self._samples: list[Any] = []
        self._is_changed = False
        self.unfinished: int | None = None

    @property
    def has_step(self) -> bool:
        return self._step is not None

    def note(self, step: int) -> None:
        """Call it after a step that is not saved. It does not wait for a device of torch."""
        if step == self._saved_step:
            return
        if self._step is None:
            self._readers = self._find_readers()
        self._step = step
        self.unfinished = None
        self._samples = self._read(looks_again=False)
        self._is_changed = False

    def note_unfinished(self, step: int) -> None:
        """Call it after a save that has begun, in a job that may lose workers."""
        self._saved_step = None
        self.note(step)
        self._saved_step = step
        self.unfinished = step

    def forget(self, saved_step: int | None) -> None:
        """Call it for a save or a load."""
        self._step = None
        self.unfinished = None
        self._saved_step = saved_step
        self._readers = None
        self._samples = []

    def before_flush(self) -> None:
        if self._step is not None:
            self._compare()

    def after_flush(self) -> None:
        if self._step is not None:
            self._samples = self._read(looks_again=True)

    def step_to_save(self, comm: Communicator) -> int | None:
        """The step, if all ranks still have its weights; else rank 0 logs why not. Collective."""
        problem = ""
        if self._step is not None:
            self._compare()
            if self._readers is None:
                problem = "it is unknown whether the weights have changed since"
            elif self._is_changed:
                problem = "the weights have changed since, and not only by a flush"
        steps, problems = zip(*comm.collect([self._step, problem], label="close()"), strict=True)
        unsaved = [step for step in steps if step is not None]
        if not unsaved:
            return None
        problem = next(filter(None, problems), "")
        if len(set(steps)) > 1:
            problem = "the ranks have ended at different steps"
        if not problem:
            return self._step
        if comm.rank == 0:
            log.warning(
                f"the last step, {max(unsaved)}, is not saved: {problem}. To keep it, call "
                "save(step) on all ranks after the training"
            )
        return None

    def _read(self, *, looks_again: bool) -> list[Any]:
        return [read(looks_again) for read in self._readers or ()]

    def _compare(self) -> None:
        self._is_changed |= _as_text(self._read(looks_again=True)) != _as_text(self._samples)


def _as_text(samples: Sequence[Any]) -> str:
    """Equal for equal values, also for NaN."""
    return repr([it.tolist() if hasattr(it, "tolist") else it for it in samples])
