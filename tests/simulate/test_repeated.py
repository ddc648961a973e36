"""What looks around beside simulated workers: decoupled runs in virtual time, and how it ends."""

from __future__ import annotations

import hashlib
import threading
from pathlib import Path

import numpy as np
import pytest

from localsgd import (
    Arena,
    Communicator,
    DecoupledDiLoCo,
    RankFailure,
    optim,
    run_threads,
)
from localsgd.averagers.decoupled import Quorum
from localsgd.simulate import simulate
from support.watchdog import WAIT_S

JOB = {"workers": 4, "hosts": "4", "network": "host=50GB/s,1us", "step_time_s": 1.0}
NETWORK = "host=50GB/s,1us; wan=500Mbit/s,10ms"
SLOW_FIRST = [0.25, 1.0, 1.0, 1.0]


def trained(
    comm: Communicator, log: Path | None = None, replay: Path | None = None
) -> tuple[str, float]:
    """A digest, and how long all steps but the first took: 39 of one length, or 9 of four."""
    arena = Arena({name: np.ones(6, np.float32) for name in "abcd"}, comm)
    inner = optim.SGD(arena, lr=0.05)
    quorum = Quorum(3, margin=0.5)
    training = DecoupledDiLoCo(inner, 4, 2, quorum=quorum, delay=2, log=log, replay=replay)
    begin = 0.0
    for number in range(40 if comm.rank else 10):
        if number == 1:
            begin = comm.computed()
        arena.grad.flat[:] = arena.flat - np.sin(number + comm.rank)
        training.step()
    took_s = comm.computed() - begin
    training.flush()
    return hashlib.sha256(arena.flat.tobytes()).hexdigest(), took_s


def text_of(folder: Path) -> dict[str, str]:
    return {path.name: path.read_text() for path in folder.iterdir()}


@pytest.mark.parametrize(
    "hosts",
    ["1+3", *(pytest.param(its, marks=pytest.mark.long) for its in ("4", "2+2", "1+1+1+1"))],
)
def test_a_decoupled_run_waits_for_nobody_and_is_the_same_in_every_run(
    tmp_path: Path, hosts: str
) -> None:
    """Merges go on while the first worker, which owns a fragment, is in one of its steps."""
    logs = [tmp_path / "a", tmp_path / "b"]
    # Owners look around every 50 ms at least, so that longer steps take longer to simulate.
    job = {**JOB, "hosts": hosts, "network": NETWORK, "step_time_s": 0.2}
    runs = [
        simulate(lambda comm, log=log: trained(comm, log), speeds=SLOW_FIRST, **job) for log in logs
    ]
    for found in runs:
        took = [took_s for _, took_s in found.results]
        # Of rounding: seconds since the workers have met.
        assert took == pytest.approx([7.2, 7.8, 7.8, 7.8], abs=1e-9)
    assert runs[0].results == runs[1].results and runs[0].seconds == runs[1].seconds
    first, second = map(text_of, logs)
    assert first == second and len(first) == 8
    assert sum(text.count('"kind": "merge"') for text in first.values()) >= 12
    replayed = simulate(lambda comm: trained(comm, replay=logs[0]), **job)
    assert [digest for digest, _ in replayed.results] == [digest for digest, _ in runs[0].results]
    by_threads = run_threads(
        4, lambda comm: trained(comm, replay=logs[0]), hosts=hosts, deadline_s=WAIT_S
    )
    assert [digest for digest, _ in by_threads] == [digest for digest, _ in runs[0].results]


def test_turns_take_no_time_and_come_as_often_as_they_ask_for() -> None:
    """Asked for every quarter of a second, beside two steps of a second: at 0, 0.25, … 2."""

    def body(comm: Communicator) -> list[float]:
        found = list[float]()

        def turn(took_s: float) -> float:
            assert took_s == 0.0
            found.append(comm.now() - begin)
            return 0.25

        begin = comm.now()
        turns = comm.beside(turn)
        comm.progress[0] += 2
        assert comm.computed() - begin == 2.0
        turns.close()
        return found

    (found,) = simulate(body, **{**JOB, "workers": 1, "hosts": "1"}).results
    # Which is first at two seconds, the worker or what is beside it, is a matter of order.
    assert found[:8] == [0.25 * number for number in range(8)] and len(found) <= 9


@pytest.mark.parametrize("fails", [False, True])
def test_it_ends_with_its_worker(fails: bool) -> None:
    def body(comm: Communicator) -> None:
        comm.beside(lambda took_s: 0.5)
        comm.progress[0] += 3
        comm.computed()
        if fails:
            raise ArithmeticError("so")

    if fails:
        with pytest.raises(ArithmeticError):
            simulate(body, **JOB)
    else:
        simulate(body, **JOB)
    all_end()


def all_end() -> None:
    """Returns once nothing looks around any more."""
    for thread in threading.enumerate():
        if thread.name == "localsgd-repeated":
            thread.join(WAIT_S)
            assert not thread.is_alive()


def test_workers_that_wait_for_one_another_are_found_though_something_looks_around() -> None:
    def body(comm: Communicator) -> None:
        comm.beside(lambda took_s: 0.5)
        comm.until(lambda: False, lambda: [1 - comm.rank])

    with pytest.raises(RankFailure, match="no rank can continue"):
        simulate(body, **{**JOB, "workers": 2, "hosts": "2"})


def test_workers_go_on_where_a_turn_beside_them_raises(monkeypatch: pytest.MonkeyPatch) -> None:
    raised = list[type[BaseException]]()
    monkeypatch.setattr(threading, "excepthook", lambda said: raised.append(said.exc_type))

    def body(comm: Communicator) -> float:
        comm.beside(lambda took_s: 1 / took_s)
        begin = comm.now()
        comm.progress[0] += 3
        return comm.computed() - begin

    assert simulate(body, **JOB).results == [3.0] * 4
    all_end()
    assert raised == [ZeroDivisionError] * 4
