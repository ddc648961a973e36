"""Compiles loops with numba, if it is installed (the extra ``compiled``).

Without it, numpy computes the same bits, since neither reorders or fuses operations. Compiling
takes some seconds, so it is done only for much work, and in the background while numpy
continues; a caller that knows of much work ahead can ``request`` its loops.
``LOCALSGD_COMPILE=first`` compiles before the first use, for measurements. Later processes read
the loops from the files of ``loop_cache.py``, which pays off for far less work: see ``load``.
"""

from __future__ import annotations

import logging
import os
import threading
import time
from collections import Counter
from collections.abc import Callable, Hashable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from contextvars import ContextVar
from functools import cache, wraps
from importlib.util import find_spec
from typing import Any, Generic, TypeVar

import numpy as np

from .log import log
from .loop_cache import LoopCache, UnknownValueError, digest_of, has_files, renamed
from .patches import Feature, patched, resolve

LARGE_BYTES = 1 << 20
# Longer than it takes to replace a lost worker: loops for one worker less would be useless then.
_WANTED_S = 5.0
# Fewer values than this are always left to numpy.
_LONG = 4096
# For this many values numpy loses about as much time as compiling takes.
_WORTH_COMPILING = 1_500_000_000
# Importing numba and reading loops from disk takes this share of that time.
_LOADING_SHARE = 1 / 24
# The name of the threads that compile.
_THREAD = "localsgd-compile"
_FILTERS = Feature(
    "compiling in the background",
    lost="compiling may undo the program's filters of warnings",
    overrides={
        "warnings:catch_warnings": ["__enter__", "__exit__"],
        "warnings": ["simplefilter", "filterwarnings"],
    },
)

Loop = TypeVar("Loop", bound=Callable[..., object])


def compiled(loop: Loop, *, any_order: bool = False, is_inner: bool = False) -> Loop | None:
    """The function compiled by numba at its first call; None without numba.

    Its results have the same bits as numpy's, also for divisions by zero. It releases the
    interpreter lock.

    Args:
        any_order: whether the function's sums may be reordered.
        is_inner: whether only other compiled functions call it, so that it compiles faster.
    """
    if (numba := _numba()) is None:
        return None
    options = {
        "nogil": True,
        "error_model": "numpy",
        "fastmath": {"reassoc"} if any_order else False,
        "no_cpython_wrapper": is_inner,
        "no_cfunc_wrapper": True,
    }
    try:
        digest = digest_of(loop, options)
    except UnknownValueError:
        return numba.njit(loop, **options)  # type: ignore[no-any-return]
    dispatcher = numba.njit(renamed(loop, digest), **options)
    # The file of a loop has the code of the functions that it calls.
    if not is_inner:
        dispatcher._cache = LoopCache(digest)
    return dispatcher  # type: ignore[no-any-return]


def use_wide_vectors() -> None:
    """In a compiled function, allows vectors of 512 bits, if the processor has them."""


def _allow_wide_vectors(context: Any, builder: Any, *_: object) -> Any:
    # llvmlite's own ``add`` accepts no attributes with values.
    if isinstance(attributes := builder.function.attributes, set):
        set.add(attributes, '"prefer-vector-width"="512"')
    return context.get_dummy_value()


def _numba() -> Any:
    """The module; None if it is not installed or does not load."""
    with _compiling():
        return _load_numba() if _has_numba() else None


@contextmanager
def _compiling() -> Iterator[None]:
    """A block in which only this thread uses numba, and cannot change the filters of warnings.

    numba and the modules that it imports save and restore these filters, which all threads share.
    That would undo the program's own changes, or make its temporary ones permanent.
    """
    threads = {threading.get_ident()}

    def only_for_others(function: Callable[..., Any]) -> Callable[..., Any]:
        @wraps(function)
        def call(*arguments: Any, **named: Any) -> Any:
            # ``catch_warnings`` may return a list of the warnings that it has recorded.
            return [] if threading.get_ident() in threads else function(*arguments, **named)

        return call

    with _COMPILING, ExitStack() as stack:
        # A module may have imported one of these functions by name meanwhile.
        stack.callback(threads.clear)
        for path, names in _FILTERS.overrides.items() if _FILTERS.use() else ():
            owner = resolve(path)
            functions = {name: only_for_others(getattr(owner, name)) for name in names}
            stack.enter_context(patched(owner, **functions))
        yield


@cache
def _load_numba() -> Any:
    """Imports the module, which from now on reports when it compiles."""
    Compiler.begun += 1
    try:
        import numba.extending
        from numba.core import event

        extending: Any = numba.extending
        extending.type_callable(use_wide_vectors)(lambda _: lambda: numba.types.none)
        extending.lower_builtin(use_wide_vectors)(_allow_wide_vectors)
    # It refuses a numpy that it does not know, and a broken installation can raise anything.
    except Exception as error:
        log.warning(f"numba does not load, so numpy computes the same, more slowly: {error}")
        return None
    finally:
        Compiler.ended += 1

    class Listener(event.Listener):
        def on_start(self, event: object) -> None:
            Compiler.begun += 1

        def on_end(self, event: object) -> None:
            Compiler.ended += 1

    class Veto(event.Listener):
        def on_start(self, event: object) -> None:
            if _ONLY_LOADS.get():
                raise LookupError("the loop is not on disk")

        def on_end(self, event: object) -> None:
            pass

    event.register("numba:compile", Veto())  # type: ignore[no-untyped-call]
    # It holds this lock also while it reads a loop from disk.
    event.register("numba:compiler_lock", Listener())  # type: ignore[no-untyped-call]
    return numba


class Compiler:
    """Counts the compiler's work in this process, so that a stopwatch can leave it out.

    It has worked since some moment if ``begun`` is now above what ``ended`` was then.
    """

    begun = ended = 0


def is_ready(use: Hashable, count: int, rehearse: Callable[[], object]) -> bool:
    """Whether the loops of a use are compiled; never without numba.

    Once the use has had enough values, with these ``count``, ``rehearse`` runs in the background.
    It must call the loops with arguments of the later types, and change no state.
    """
    if count < _LONG or not _has_numba():
        return False
    if _IS_LOADED.get(use):
        return True
    _VALUES[use] += count
    if use not in _REHEARSALS:
        if _VALUES[use] < _WORTH_COMPILING and os.environ.get("LOCALSGD_COMPILE") != "first":
            return False
        _begin(use, rehearse)
    return _REHEARSALS[use].loop() is not None


def request(use: Hashable, rehearse: Callable[[], object], *, waits: bool = False) -> bool:
    """Starts compiling for a use with much work ahead; returns whether there is numba."""
    if _has_numba():
        _begin(use, rehearse)
        if waits:
            _REHEARSALS[use].compile()
    return _has_numba()


def is_worth_loading(use: Hashable, ahead: int = 0) -> bool:
    """Whether the values that ``is_ready`` has counted, and so many more, justify ``load``."""
    return _VALUES[use] + ahead >= _LOADING_SHARE * _WORTH_COMPILING


def load(use: Hashable, rehearse: Callable[[], object]) -> None:
    """Starts reading the loops of a use from disk, once. It compiles nothing."""
    if use in _IS_LOADED or use in _REHEARSALS:
        return
    _IS_LOADED[use] = False

    def read() -> None:
        _ONLY_LOADS.set(True)
        # numpy continues. Any error other than a missing file appears when the loops are compiled.
        with _compiling(), suppress(Exception):
            if _numba():
                rehearse()
                _IS_LOADED[use] = True

    if _has_numba() and has_files():
        threading.Thread(target=read, name=_THREAD).start()


def _begin(use: Hashable, rehearse: Callable[[], object]) -> None:
    if use not in _REHEARSALS:
        _REHEARSALS.setdefault(use, Later(lambda: rehearse if _numba() else None)).begin()


def loop_for(function: Loop, *arguments: Any, any_order: bool = False) -> Loop | None:
    """The function as by ``compiled``; None until it ``is_ready``.

    Args:
        arguments: those of the call. The function must also accept empty arrays.
    """
    count = max(it.size for it in arguments if isinstance(it, np.ndarray))
    example = [it[:0].copy() if isinstance(it, np.ndarray) else it for it in arguments]

    def rehearse() -> None:
        compiled_once(function, any_order)(*example)

    return compiled_once(function, any_order) if is_ready(function, count, rehearse) else None


def compiled_once(function: Loop, any_order: bool = False, *, is_inner: bool = False) -> Loop:
    """As ``compiled``, but the same object in every call; needs numba."""
    key = function, any_order, is_inner
    if key not in _COMPILED:
        _COMPILED.setdefault(key, compiled(function, any_order=any_order, is_inner=is_inner))
    found: Loop = _COMPILED[key]
    return found


@cache
def _has_numba() -> bool:
    return find_spec("numba") is not None


class Later(Generic[Loop]):
    """A loop that is compiled in the background if it is used for more than a few seconds."""

    def __init__(self, make: Callable[[], Loop | None], *example: object) -> None:
        """
        Args:
            make: returns the loop, from ``compiled``.
            example: arguments of the types to compile for, with which a call does nothing, such as
                empty arrays.
        """
        self._make, self._example = make, example
        self._loop: Loop | None = None
        self._error: BaseException | None = None
        self._since = time.monotonic()
        if not _has_numba():
            return
        if os.environ.get("LOCALSGD_COMPILE") == "first":
            self.compile()
        else:
            _WANTED.add(self)

    def loop(self) -> Loop | None:
        """The compiled loop; None until it is compiled, and without numba."""
        if self in _WANTED and time.monotonic() - self._since >= _WANTED_S:
            self.begin()
        if self._error is not None:
            raise self._error
        return self._loop

    def begin(self) -> None:
        """Starts compiling, unless that has begun."""
        try:
            # Ranks may be threads that request it at the same time.
            _WANTED.remove(self)
        except KeyError:
            return
        threading.Thread(target=self.compile, name=_THREAD).start()

    def compile(self) -> None:
        """Compiles the loop in this thread, or waits for the thread that does."""
        if self._loop is not None:
            return
        with _compiling():
            try:
                if self._loop is None and (loop := self._make()) is not None:
                    loop(*self._example)
                    self._loop = loop
            except Exception as error:
                self._error = error


def settle() -> None:
    """Waits until all requested loops are compiled."""
    for later in [*_WANTED]:
        later.begin()
    for thread in threading.enumerate():
        if thread.name == _THREAD:
            thread.join()


# Held while numba loads or compiles, and during a fork: a child would inherit numba's locks without
# the thread that releases them.
_COMPILING = threading.RLock()
# The number of values so far, by their use.
_VALUES: Counter[Hashable] = Counter()
_COMPILED: dict[Hashable, Any] = {}
_REHEARSALS: dict[Hashable, Later[Any]] = {}
# The uses for which ``load`` was called, and whether it has succeeded.
_IS_LOADED: dict[Hashable, bool] = {}
_ONLY_LOADS = ContextVar("only loads", default=False)
# Loops that are not being compiled yet.
_WANTED: set[Later[Any]] = set()
# ``logging`` holds its lock during a fork, and the compiler needs that lock. Fork hooks run in
# reverse order, so ours, registered later, runs before ``logging`` takes it.
assert logging
if hasattr(os, "register_at_fork"):
    os.register_at_fork(
        before=_COMPILING.acquire,
        after_in_parent=_COMPILING.release,
        after_in_child=_COMPILING.release,
    )
