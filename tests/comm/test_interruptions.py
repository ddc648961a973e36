"""A rank that catches an exception in a round, or forks a child, does not corrupt a model."""

import threading
from contextlib import suppress

import numpy as np
import pytest

from localsgd import ModelAverager, RankFailure, every, run_threads
from localsgd.comm.waiting import Waiter
from support.plain_mpirun import LIBRARIES, mpirun

TIMEOUT = """
import os, signal, time
from pathlib import Path
import numpy as np
import pytest
from localsgd import ModelAverager, RankFailure, every, world

def on_alarm(*_):
    raise TimeoutError("the step takes too long")

def wait_for(name):
    while not Path(name).exists():
        time.sleep(0.01)

rank, w = world().rank, np.zeros({size})
averager = ModelAverager(every(1))
for _ in range(4):
    averager.average_parameters([w])
w[:] = 2 * rank
if rank == 0:
    signal.signal(signal.SIGALRM, on_alarm)
    signal.alarm(1)
    with pytest.raises(TimeoutError):
        averager.average_parameters([w])
    Path("interrupted").touch()
    for call in (averager.average_parameters, averager.flush):
        with pytest.raises(RankFailure, match="left the group: TimeoutError"):
            call([w])
    wait_for("judged")
else:
    wait_for("interrupted")
    try:
        averager.average_parameters([w])
        assert (w == 1).all()
    except RankFailure as error:
        assert "TimeoutError" in str(error)
    Path("judged").touch()
    wait_for("passed-0")
Path(f"passed-{{rank}}").touch()
wait_for("passed-1")
os._exit(0)
"""


@pytest.mark.long
@pytest.mark.parametrize("library", LIBRARIES)
@pytest.mark.parametrize(("hosts", "size"), [("2", 20_000), ("1+1", 100)])
def test_a_rank_that_catches_an_alarm_in_a_round_has_left(tmp_path, library, hosts, size):
    ended = mpirun(tmp_path, library, 2, TIMEOUT.format(size=size), LOCALSGD_HOSTS=hosts)
    assert (tmp_path / "passed-0").exists() and (tmp_path / "passed-1").exists(), ended.stderr


@pytest.fixture
def interrupt(monkeypatch):
    """A function after which the calling thread's next wait raises; threads get no signals."""
    until, threads = Waiter.until, set()

    def interrupted(*arguments, **options):
        if threading.current_thread() in threads:
            threads.clear()
            raise TimeoutError("the step takes too long")
        return until(*arguments, **options)

    monkeypatch.setattr(Waiter, "until", interrupted)
    return lambda: threads.add(threading.current_thread())


@pytest.mark.main
@pytest.mark.parametrize(
    ("hosts", "size"), [("2", 100), ("2", 20_000), ("1+1", 100), ("1+1", 500_000)]
)
def test_another_thread_gets_the_whole_mean_or_an_error(interrupt, hosts, size):
    was_interrupted = threading.Event()

    def work(comm):
        w, averager = np.zeros(size), ModelAverager(every(1), comm)
        for _ in range(3):
            averager.average_parameters([w])
        w[:] = 2 * comm.rank
        if comm.rank == 0:
            interrupt()
            with pytest.raises(TimeoutError):
                averager.average_parameters([w])
            was_interrupted.set()
            with pytest.raises(RankFailure, match="left the group: TimeoutError"):
                averager.flush([w])
            return
        was_interrupted.wait()
        with suppress(RankFailure):
            averager.average_parameters([w])
            assert (w == 1).all()

    run_threads(2, work, hosts=hosts)


@pytest.mark.main
def test_an_interrupted_exchange_is_not_continued_by_the_next(interrupt):
    def work(comm):
        if comm.rank == 0:
            interrupt()
            with pytest.raises(TimeoutError):
                comm.sendrecv(np.ones(1), np.zeros(1), 0, 0)
            with pytest.raises(RankFailure, match="left the group"):
                comm.sendrecv(np.ones(1), np.zeros(1), 0, 0)

    run_threads(2, work)


FORK = """
import multiprocessing
import numpy as np
from localsgd import Arena, Buffers, average_parameters, world

rank = world().rank
params, buffers = Arena({"w": np.ones(4096)}), Buffers({"mean": np.ones(2)})

def prune():
    params["w"][::2] = params.grad["w"][:] = buffers["mean"][:] = 5
    assert params["w"].mean() == 3

child = multiprocessing.get_context("fork").Process(target=prune)
child.start()
child.join()
assert child.exitcode == 0
assert (params["w"] == 1).all() and not params.grad["w"].any() and (buffers["mean"] == 1).all()
params["w"] += 2 * rank
average_parameters(params)
assert (params["w"] == 2).all()
"""


@pytest.mark.parametrize("library", LIBRARIES)
def test_a_forked_child_cannot_write_to_the_ranks_model(tmp_path, library):
    ended = mpirun(tmp_path, library, 2, FORK)
    assert ended.returncode == 0, ended.stderr
