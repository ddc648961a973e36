"""Work in the background: tasks of a group, one after the other, and repeated calls."""

from __future__ import annotations

import os
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import Executor, Future, ThreadPoolExecutor, wait
from concurrent.futures import TimeoutError as FutureTimeoutError
from contextlib import contextmanager, nullcontext
from contextvars import copy_context

from ..communicator import Turn
from .waiter import AWAITED

# The work of all groups of this process that has not ended.
_RUNNING: set[Future[None]] = set()


class Work:
    """A request for work that runs, or has run, in the background."""

    def __init__(self, future: Future[None], background: Background) -> None:
        self._future, self._background, self._process = future, background, os.getpid()

    def done(self) -> bool:
        return self._future.done()

    def wait(self, timeout_s: float | None = None) -> None:
        if self._process != os.getpid():
            raise RuntimeError(
                "work in the background must be waited for in the process that started it, got "
                f"process {os.getpid()}, forked from {self._process}"
            )
        if self._background.is_caller() and not self._future.done():
            raise RuntimeError("background work cannot wait for work that was started after it")
        try:
            with nullcontext() if self._future.done() else self._background.awaiting():
                self._future.result(timeout_s)
        except BaseException as error:
            is_its_own = self._future.done() and self._future.exception() is error
            if isinstance(error, FutureTimeoutError) and not is_its_own:
                raise TimeoutError(f"the work is still running after {timeout_s} s") from None
            self._background.unseen.pop(id(error), None)
            raise


class InCaller(Executor):
    """Runs work at once, in the thread of the caller."""

    def submit[T](self, work: Callable[..., T], /, *args: object, **options: object) -> Future[T]:
        done: Future[T] = Future()
        try:
            done.set_result(copy_context().run(work, *args, **options))
        except Exception as error:
            done.set_exception(error)
        return done


class Background:
    """Runs one thing at a time, in a thread that starts with the first one.

    Attributes:
        issued: work that may not have ended.
        unseen: the errors of work that no caller has seen, by their id.
        has_thread: whether work runs in a separate thread, which some MPI libraries do not allow.
    """

    has_thread = True

    def __init__(self, made: Callable[[], Executor] | None = None) -> None:
        """``made()`` creates the executor; None uses the default."""
        self._made = made
        self._executor: Executor | None = None
        self.issued: list[Future[None]] = []
        self.unseen: dict[int, BaseException] = {}
        self._thread: int | None = None
        self._awaited = threading.Event()

    def start(self, work: Callable[[], None]) -> Work:
        if self._executor is None and self._made is not None:
            self._executor = self._made()
        elif self._executor is None:
            one = ThreadPoolExecutor(1, "localsgd-background")
            self._executor = one if self.has_thread else InCaller()

        def run() -> None:
            self._thread = threading.get_ident()
            AWAITED.set(self._awaited)
            try:
                work()
            except BaseException as error:
                self.unseen[id(error)] = error
                raise

        self.issued = [future for future in self.issued if not future.done()]
        future = self._executor.submit(run)
        self.issued.append(future)
        _RUNNING.add(future)
        future.add_done_callback(_RUNNING.discard)
        return Work(future, self)

    @staticmethod
    def are_all_idle() -> bool:
        """Whether no group of this process has work in the background."""
        return not _RUNNING

    @staticmethod
    def wait_for_all() -> None:
        """Waits for the work that any group of this process has started; raises no error of it."""
        wait(_RUNNING.copy())

    def is_unseen(self, error: BaseException) -> bool:
        """Whether background work has raised this error, and no caller has seen it."""
        return id(error) in self.unseen

    def drain(self) -> None:
        """Waits for all work, unless called by that work itself."""
        if self.issued and not self.is_caller():
            with self.awaiting():
                for future in self.issued:
                    # Its error is raised by ``wait``.
                    future.exception()
            self.issued.clear()

    @contextmanager
    def awaiting(self) -> Iterator[None]:
        """A block in which the computation waits, so that the work may use its core."""
        self._awaited.set()
        try:
            yield
        finally:
            self._awaited.clear()

    def close(self) -> None:
        """Ends the thread after all work is done."""
        if self._executor is not None:
            self._executor.shutdown(wait=not self.is_caller())
            self._executor = None

    def is_caller(self) -> bool:
        """Whether the caller is itself work in this background."""
        return threading.get_ident() == self._thread


class Beside:
    """Calls a function repeatedly in a thread, at most until the process ends."""

    def __init__(self, turn: Turn, name: str = "localsgd-beside") -> None:
        self._turn, self._stop = turn, threading.Event()
        self._thread = threading.Thread(target=self._work, name=name, daemon=True)
        self._thread.start()

    def close(self) -> None:
        self._stop.set()
        self._thread.join()

    def _work(self) -> None:
        nap_s: float | None = 0.0
        took_s, before = 0.0, time.thread_time()
        while nap_s is not None and not self._stop.wait(nap_s):
            nap_s = self._turn(took_s)
            took_s, before = time.thread_time() - before, time.thread_time()
