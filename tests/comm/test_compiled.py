"""Loops that are compiled in the background: until they are there, numpy has the same bits."""

from __future__ import annotations

import os
import signal
import sys
import threading
import warnings
from collections.abc import Callable, Iterator

import numpy as np
import pytest

import localsgd
from localsgd import Arena, Communicator, optim, run_threads, solo
from localsgd.comm.compiled import LARGE_BYTES, Later, compiled, settle
from localsgd.comm.reduction import mean_loop
from localsgd.optim import adam
from support.oracle import same_bits, shifted_mean, some_values
from support.watchdog import WAIT_S, run_program

pytestmark = pytest.mark.main

COUNT = LARGE_BYTES // 4 + 3


@pytest.fixture
def go_on(monkeypatch: pytest.MonkeyPatch) -> Iterator[threading.Event]:
    """Loops are new, and compiled in the background from their first use, once it is set."""
    event = threading.Event()

    def slowly(loop: Callable[..., object]) -> object:
        assert event.wait(WAIT_S)
        return compiled(loop)

    monkeypatch.delenv("LOCALSGD_COMPILE", raising=False)
    monkeypatch.setattr(localsgd.comm.compiled, "_WANTED_S", 0.0)
    for module, loops in ((mean_loop, "_in_place"), (adam, "adam_loop")):
        getattr(module, loops).cache_clear()
        monkeypatch.setattr(module, "compiled", slowly)
    yield event
    event.set()
    settle()


def test_rounds_do_not_wait_for_a_loop(go_on: threading.Event) -> None:
    def mean(comm: Communicator) -> np.ndarray:
        values = some_values(comm.rank, COUNT, np.float32)
        comm.allreduce(values, "mean")
        return values

    before = run_threads(3, mean)
    assert mean_loop.compiled_mean(np.dtype(np.float32), [1.0] * 3) is None
    go_on.set()
    settle()
    assert mean_loop.compiled_mean(np.dtype(np.float32), [1.0] * 3) is not None
    expected = shifted_mean([some_values(rank, COUNT, np.float32) for rank in range(3)], [1.0] * 3)
    assert all(same_bits(found, expected) for found in before + run_threads(3, mean))


def test_steps_do_not_wait_for_a_loop(go_on: threading.Event) -> None:
    def train(between: Callable[[], object]) -> np.ndarray:
        arena = Arena({"x": some_values(0, COUNT, np.float32)}, solo())
        optimizer = optim.AdamW(arena, lr=0.1)
        for step in range(4):
            if step == 2:
                between()
            arena.grad["x"][...] = arena["x"]
            optimizer.step()
        return arena.flat

    def is_there() -> None:
        assert adam.adam_loop(np.dtype(np.float32), False).loop() is None
        go_on.set()
        settle()
        assert adam.adam_loop(np.dtype(np.float32), False).loop() is not None

    found = train(is_there)
    assert same_bits(found, train(lambda: None))


def test_what_is_wanted_for_a_moment_is_not_compiled(monkeypatch: pytest.MonkeyPatch) -> None:
    """As loops for one worker less are, until another comes in its place."""
    made = threading.Event()
    monkeypatch.delenv("LOCALSGD_COMPILE", raising=False)
    later = Later(lambda: made.set)
    assert later.loop() is None
    assert not [thread for thread in threading.enumerate() if thread.name == "localsgd-compile"]
    monkeypatch.setattr(localsgd.comm.compiled, "_WANTED_S", 0.0)
    later.loop()
    assert made.wait(WAIT_S)


def test_what_a_compiler_raises_is_raised_where_its_loop_is_wanted(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    def fails() -> None:
        raise KeyError("no such register")

    monkeypatch.delenv("LOCALSGD_COMPILE", raising=False)
    later = Later(fails)
    settle()
    with pytest.raises(KeyError, match="no such register"):
        later.loop()


@pytest.mark.parametrize("when", ["first", "later"])
def test_a_process_that_forks_while_a_round_compiles_can_use_numba(monkeypatch, when) -> None:
    """As a data loader's does. It would wait for ever for a lock of the compiling thread."""
    lock = pytest.importorskip("numba.core.compiler_lock").global_compiler_lock
    monkeypatch.setenv("LOCALSGD_COMPILE", when)
    has_begun = threading.Event()

    def slowly() -> Callable[[], None]:
        with lock:
            has_begun.set()
            threading.Event().wait(0.3)
        return lambda: None

    background_round = threading.Thread(target=lambda: Later(slowly).begin())
    background_round.start()
    assert has_begun.wait(WAIT_S)
    with warnings.catch_warnings():
        # Of threads beside a fork, since Python 3.12.
        warnings.simplefilter("ignore", DeprecationWarning)
        child = os.fork()
    if child == 0:
        try:
            signal.signal(signal.SIGALRM, signal.SIG_DFL)
            signal.alarm(int(WAIT_S))
            os._exit(compiled(lambda: 7)())
        finally:
            os._exit(1)
    background_round.join()
    assert os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]) == 7


def test_compiling_neither_changes_the_filters_of_warnings_nor_takes_the_programs(monkeypatch):
    """The compiler's block begins within one of the program, and ends after it."""
    monkeypatch.delenv("LOCALSGD_COMPILE", raising=False)
    has_begun = threading.Event()
    may_end = threading.Event()

    def as_numba_does():
        warnings.filterwarnings("ignore", "at an import")
        with warnings.catch_warnings(record=True):
            warnings.simplefilter("always")
            has_begun.set()
            assert may_end.wait(WAIT_S)

    settle()
    before = [*warnings.filters], warnings.simplefilter
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        Later(as_numba_does).begin()
        assert has_begun.wait(WAIT_S)
        warnings.warn("at an import", stacklevel=1)
    may_end.set()
    settle()
    assert len(caught) == 1 and (warnings.filters, warnings.simplefilter) == before


def test_numpy_continues_with_one_message_if_numba_does_not_load(tmp_path):
    (tmp_path / "numba.py").write_text("raise ImportError('Numba needs NumPy 2.5 or less')")
    program = (
        "import numpy as np, localsgd\n"
        "def work(comm):\n"
        "    values = np.full(300_000, comm.rank, np.float32)\n"
        "    comm.allreduce(values, 'mean', codec=localsgd.codecs.TwoBit())\n"
        "    comm.allreduce(values, 'mean')\n"
        "    return values.mean()\n"
        "print(*localsgd.run_threads(2, work, hosts='1+1'))"
    )
    found = run_program([sys.executable, "-c", program], cwd=tmp_path)
    assert found.stdout.split() == ["0.5", "0.5"], found.stderr
    assert found.stderr.count("numba does not load") == 1
