"""Training goes on when workers are lost: rounds of those that are left, outer state kept."""

from __future__ import annotations

import threading
from collections.abc import Callable
from typing import Any

import numpy as np
import pytest

from localsgd import (
    Arena,
    Communicator,
    DiLoCo,
    GradientStage,
    LocalSGD,
    ModelAverager,
    OverlappedSGD,
    PostLocalSGDOptimizer,
    ShardSampler,
    StreamingDiLoCo,
    Survival,
    Topology,
    codecs,
    every,
    optim,
    outer,
    run_threads,
    solo,
)
from localsgd.core.options.anchored import Anchored
from support.marked import long
from support.watchdog import WAIT_S

pytestmark = pytest.mark.main

COUNT = 37


def noise(rank: int, step: int) -> Any:
    return np.random.default_rng([rank, step]).normal(size=COUNT)


def made(comm: Communicator, outside: Any = None) -> tuple[Arena, PostLocalSGDOptimizer]:
    arena = Arena({"x": np.arange(COUNT, dtype=np.float64)}, comm)
    averager = ModelAverager(every(2), comm, outer=outside)
    return arena, PostLocalSGDOptimizer(optim.SGD(arena, lr=0.1), averager)


def nesterov() -> outer.OuterOptimizer:
    return outer.SGD(0.7, momentum=0.9, nesterov=True)


def written_out(sizes: dict[int, list[int]], steps: int, lr: float, momentum: float) -> Any:
    """DiLoCo in numpy; ``sizes`` has for the step of a round who holds it from there on."""
    left = sizes[0]
    x = {rank: np.arange(COUNT, dtype=np.float64) for rank in left}
    anchor, buffer = x[0].copy(), np.zeros(COUNT)
    for step in range(1, steps + 1):
        for rank in left:
            x[rank] = x[rank] - 0.1 * noise(rank, step)
        left = sizes.get(step, left)
        if step % 2 == 0:
            mean = sum(x[rank] for rank in left) / len(left)
            delta = anchor - mean
            buffer = momentum * buffer + delta
            anchor = anchor - lr * (delta + momentum * buffer)
            x = {rank: anchor.copy() for rank in left}
    return x[left[0]]


@pytest.mark.parametrize("hosts", ["2+2", *long("4", "1+1+1+1")])
def test_rounds_are_held_by_those_that_are_left(hosts: str) -> None:
    """Rank 1 is lost in its 5th step, before a round, and rank 3 after it in another."""

    def body(comm: Communicator) -> Any:
        me = comm.rank
        arena, training = made(comm)
        survival = Survival(training)
        for step in range(1, 11):
            arena.grad.flat[...] = noise(me, step)
            if (me, step) in ((1, 5), (3, 9)):
                raise KeyError
            training.step()
        assert survival.lost == 2 and training.averager.step == 10
        return arena.flat.copy()

    found = run_threads(4, body, hosts=hosts, fault_tolerant=True)
    wanted = written_out({0: [0, 1, 2, 3], 6: [0, 2, 3], 10: [0, 2]}, 10, 1.0, 0.0)
    assert len(found) == 2 and found[0].tobytes() == found[1].tobytes()
    # The contract's mean adds in another order than this one.
    np.testing.assert_allclose(found[0], wanted, rtol=1e-13)


def test_the_mean_is_that_of_the_remaining_workers() -> None:
    def body(comm: Communicator) -> Any:
        me = comm.rank
        arena = Arena({"x": np.zeros(3)}, comm)
        training = LocalSGD(optim.SGD(arena, lr=0.1), period=4)
        Survival(training)
        arena.flat[...] = me
        if me == 1:
            raise KeyError
        return training.mean()["x"].tolist()

    assert run_threads(3, body, fault_tolerant=True) == [[1.0] * 3] * 2


class LostAtTheStart(Anchored):
    """Rank 1 of it is lost when the others have begun, or are about to."""

    def begin(self, params: Any) -> None:
        super().begin(params)
        if self.comm.size == 3 and self.comm.rank == 1:
            raise KeyError


def plain(comm: Communicator) -> dict[str, Any]:
    return {"outer_lr": 1.0, "outer_momentum": 0.0, "comm": comm}


FIRST_STEPS: dict[str, Callable[[Any, Communicator], Any]] = {
    "LocalSGD": lambda inner, comm: LocalSGD(inner, 2, comm=comm),
    "DiLoCo": lambda inner, comm: DiLoCo(inner, 2, **plain(comm)),
    "StreamingDiLoCo": lambda inner, comm: StreamingDiLoCo(
        inner, 2, 1, delay=0, mixing=0.0, **plain(comm)
    ),
    "OverlappedSGD": lambda inner, comm: OverlappedSGD(inner, 2, 1, comm=comm),
    "Lost": lambda inner, comm: PostLocalSGDOptimizer(
        inner, ModelAverager(every(2), comm, outer=outer.SGD(1.0), rule=LostAtTheStart)
    ),
}


@pytest.mark.parametrize("method", FIRST_STEPS)
def test_a_worker_may_be_lost_before_its_first_step(method: str) -> None:
    """Workers 0 and 2 with gradients 0 and 2 then move by 1 in each step, on average."""

    def body(comm: Communicator) -> Any:
        me = comm.rank
        arena = Arena({"x": np.zeros(3)}, comm)
        training = FIRST_STEPS[method](optim.SGD(arena, lr=1.0), comm)
        survival = Survival(training)
        if me == 1 and method != "Lost":
            raise KeyError
        for _ in range(4):
            arena.grad.flat[...] = me
            training.step()
        training.flush()
        return survival.lost, arena.flat.tolist()

    assert run_threads(3, body, fault_tolerant=True) == [(1, [-4.0] * 3)] * 2


@pytest.mark.parametrize(
    ("hosts", "first"), [("3+1", 1), ("2+1", 5), *long(("4", 1), ("2+2", 1), ("2+1", 1))]
)
def test_outer_momentum_is_what_it_was(hosts: str, first: int) -> None:
    """What the lost rank owned is read from its memory by another rank of its host.

    Also if the ``Survival`` is made later, before step ``first``.
    """

    def body(comm: Communicator) -> Any:
        me = comm.rank
        arena, training = made(comm, nesterov())
        for step in range(1, 9):
            if step == first:
                Survival(training)
                # A loss also ends a rank that is still in that constructor.
                are_ready.wait()
            arena.grad.flat[...] = noise(me, step)
            if (me, step) == (1, 5):
                raise KeyError
            training.step()
        return arena.flat.copy()

    size = sum(map(int, hosts.split("+")))
    are_ready = threading.Barrier(size, timeout=WAIT_S)
    found = run_threads(size, body, hosts=hosts, fault_tolerant=True)
    everyone = list(range(size))
    wanted = written_out({0: everyone, 6: [0, *everyone[2:]]}, 8, 0.7, 0.9)
    assert len(found) == size - 1
    for values in found:
        assert values.tobytes() == found[0].tobytes()
        np.testing.assert_allclose(values, wanted, rtol=1e-12)


class Dying(outer.SGD):
    """Outer steps, in whose third round one rank raises when it has done its part."""

    def __init__(self, dies: bool, lr: float = 1.0, momentum: float = 0.0) -> None:
        super().__init__(lr, momentum=momentum, nesterov=momentum > 0)
        self._dies = dies

    def scalar_step(self) -> None:
        return None

    def update(self, block: outer.Block) -> None:
        super().update(block)
        if self._dies and block.round == 3:
            raise KeyError


@pytest.mark.parametrize(
    ("hosts", "lr", "momentum"),
    [("2+1", 0.7, 0.9), *long(("3", 0.7, 0.9), ("2+1", 1.0, 0.0), ("1+1+1", 1.0, 0.0))],
)
def test_a_round_that_fails_in_the_middle_has_changed_nothing(
    hosts: str, lr: float, momentum: float
) -> None:
    """What all have written by then does not count; also the lost rank's part of the momentum."""

    def body(comm: Communicator) -> Any:
        me = comm.rank
        arena, training = made(comm, Dying(me == 1, lr, momentum))
        Survival(training)
        for step in range(1, 9):
            arena.grad.flat[...] = noise(me, step)
            training.step()
        return arena.flat.copy()

    found = run_threads(3, body, hosts=hosts, fault_tolerant=True)
    wanted = written_out({0: [0, 1, 2], 6: [0, 2]}, 8, lr, momentum)
    assert len(found) == 2 and found[0].tobytes() == found[1].tobytes()
    np.testing.assert_allclose(found[0], wanted, rtol=1e-12)


class LostInRecovery:
    """A part that is lost when the others regroup, once."""

    def __init__(self, dies: bool) -> None:
        self._dies = dies

    def regroup(self) -> None:
        if self._dies:
            raise KeyError


@pytest.mark.parametrize("hosts", ["2+2", *long("4", "0,1,3/2")])
def test_outer_momentum_is_what_it_was_when_another_is_lost_in_the_recovery(hosts: str) -> None:
    """Rank 1 before a round, and rank 3 when it has already shared out what that one owned."""

    def body(comm: Communicator) -> Any:
        me = comm.rank
        arena, training = made(comm, nesterov())
        Survival(training, LostInRecovery(me == 3))
        for step in range(1, 9):
            arena.grad.flat[...] = noise(me, step)
            if (me, step) == (1, 5):
                raise KeyError
            training.step()
        return arena.flat.copy()

    found = run_threads(4, body, hosts=hosts, fault_tolerant=True)
    wanted = written_out({0: [0, 1, 2, 3], 6: [0, 2]}, 8, 0.7, 0.9)
    assert len(found) == 2 and found[0].tobytes() == found[1].tobytes()
    np.testing.assert_allclose(found[0], wanted, rtol=1e-12)


def lifted(comm: Communicator, averager: ModelAverager) -> dict[str, Any]:
    """What this rank has not sent, by the whole buffer."""
    (kept,) = averager.state_dict()["compression"]
    found, place = {way: np.zeros(COUNT) for way in kept["unsent"]}, 0
    for part in comm.held(COUNT):
        length = part.stop - part.start
        for way, values in kept["unsent"].items():
            found[way][part] = values[place : place + length]
        place += length
    return found


@pytest.mark.parametrize("hosts", ["3+1", *long("2+2", "0,2/1,3", "2+1", "1+1+1")])
def test_what_those_that_are_left_have_not_sent_is_sent_later(hosts: str) -> None:
    """Nothing is lost with a worker: parameters and residuals have moved by the exact means.

    Of what each host had not sent the share of its workers now counts. What the lost rank had of it
    is read from its memory, unless it was alone on its host. 1e-12 for rounding in float64.
    """
    of_lost = dict[str, Any]()

    def body(comm: Communicator) -> Any:
        me = comm.rank
        arena = Arena({"x": np.zeros(COUNT)}, comm)
        averager = ModelAverager(every(2), comm, compress=codecs.Sign(8))
        training = PostLocalSGDOptimizer(optim.SGD(arena, lr=0.1), averager)
        Survival(training)
        start, before = dict[str, Any](), arena.flat
        for step in range(1, 13):
            arena.grad.flat[...] = noise(me, step)
            if step == 5:
                start = {"x": before, **lifted(comm, averager)}
            if (me, step) == (1, 5):
                of_lost.update(start)
                raise KeyError
            training.step()
            before = arena.flat.copy()
        share = len(comm.topology.neighbours(comm.rank)) / comm.size
        return me, share, start, {"x": arena.flat.copy(), **lifted(comm, averager)}

    size = sum(map(int, hosts.split("+"))) if "+" in hosts else 4
    found = run_threads(size, body, hosts=hosts, fault_tolerant=True)
    assert len(found) == size - 1

    def total(moment: int) -> Any:
        unsent = sum(share * at[moment]["values"] + at[moment]["result"] for _, share, *at in found)
        near = [share for me, share, *_ in found if me in Topology.parse(hosts, size).neighbours(1)]
        if near and moment == 0:
            unsent += near[0] * of_lost["values"] + of_lost["result"]
        return found[0][2 + moment]["x"] + unsent

    left = [me for me, *_ in found]
    moved = -0.1 * sum(noise(me, step) for me in left for step in range(5, 13)) / len(left)
    np.testing.assert_allclose(total(1) - total(0), moved, rtol=1e-12, atol=1e-12)
    assert len({at["x"].tobytes() for *_, at in found}) == 1
    assert max(np.abs(at["values"]).max() for _, _, at, _ in found) > 1e-3


def test_a_codec_has_nothing_to_do_once_one_host_is_left() -> None:
    def body(comm: Communicator) -> Any:
        me = comm.rank
        arena = Arena({"x": np.zeros(COUNT)}, comm)
        averager = ModelAverager(every(2), comm, outer=nesterov(), compress=codecs.Sign(8))
        training = PostLocalSGDOptimizer(optim.SGD(arena, lr=0.1), averager)
        Survival(training)
        for step in range(1, 9):
            arena.grad.flat[...] = noise(me, step)
            if (me, step) == (2, 5):
                raise KeyError
            training.step()
        assert "compression" not in averager.state_dict()
        return arena.flat.tobytes()

    first, second = run_threads(3, body, hosts="2+1", fault_tolerant=True)
    assert first == second


def test_what_a_lost_host_owned_begins_anew() -> None:
    """Its third of the model takes the mean in that round, the rest its outer step."""

    def body(comm: Communicator) -> Any:
        me = comm.rank
        arena, training = made(comm, nesterov())
        Survival(training)
        for step in range(1, 5):
            arena.grad.flat[...] = noise(me, step)
            if (me, step) == (1, 3):
                raise KeyError
            training.step()
        return arena.flat.copy()

    found = run_threads(3, body, hosts="1+1+1", fault_tolerant=True)
    wanted = written_out({0: [0, 1, 2], 4: [0, 2]}, 4, 0.7, 0.9)
    start = written_out({0: [0, 1, 2]}, 2, 0.7, 0.9)
    mean = start - 0.1 * sum(noise(r, 3) + noise(r, 4) for r in (0, 2)) / 2
    lost = slice(COUNT // 3, 2 * COUNT // 3)
    wanted[lost] = mean[lost]
    for values in found:
        np.testing.assert_allclose(values, wanted, rtol=1e-12)


def test_a_step_that_is_taken_again_weighs_gradients_by_samples() -> None:
    """Gradients 0, 1 and 2 of 1, 1 and 9 samples: 19 / 11 a step, and 18 / 10 without worker 1."""

    def body(comm: Communicator) -> list[float]:
        me, found = comm.rank, [0.0]
        arena = Arena({"x": np.zeros(1)}, comm)
        stage = GradientStage("none", comm)
        training = LocalSGD(optim.SGD(arena, lr=1.0), 4, synchronous_steps=8, gradients=stage)
        Survival(training)
        for step in range(4):
            if (me, step) == (1, 2):
                raise KeyError
            arena.grad["x"] -= me
            training.record_samples([1, 1, 9][me])
            training.step()
            found.append(float(arena["x"][0]))
        return np.diff(found).tolist()

    for steps in run_threads(3, body, fault_tolerant=True):
        np.testing.assert_allclose(steps, [19 / 11, 19 / 11, 1.8, 1.8])


def test_the_data_is_dealt_to_those_that_are_left() -> None:
    """Nine samples in batches of one: all are seen but those of the lost one's turns before."""

    def body(comm: Communicator) -> list[int]:
        me, seen = comm.rank, list[int]()
        _, training = made(comm)
        sampler = ShardSampler(9, 1, seed=0, comm=comm, shuffle=False)
        Survival(training, sampler)
        for step, batch in enumerate(sampler, 1):
            if (me, step) == (2, 2):
                raise KeyError
            seen.extend(batch.tolist())
            training.step()
        return seen

    found = run_threads(3, body, fault_tolerant=True)
    assert found == [[0, 3, 6, 8], [1, 4, 7]]


def test_what_cannot_survive_is_refused() -> None:
    _, training = made(solo())
    with pytest.raises(TypeError, match=r"parts must have regroup\(\), .* got 3"):
        Survival(training, 3)  # type: ignore[arg-type]
