"""Models in parts: workers of several ranks train as workers of one do, and decide as one."""

from __future__ import annotations

import json
import shutil
import warnings
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from localsgd import (
    Arena,
    CheckpointError,
    Checkpoints,
    Communicator,
    DecoupledDiLoCo,
    DiLoCo,
    GradientStage,
    Guard,
    LocalSGD,
    MismatchError,
    ModelAverager,
    NotFiniteError,
    Quorum,
    RankFailure,
    Survival,
    Telemetry,
    Workers,
    every,
    optim,
    run_threads,
)
from localsgd.simulate import simulate
from support.averager_kinds import KINDS, Kind
from support.workers import compute, outcomes

# Codecs, ranks of matrices and lengths of tensors are those of a part: these differ by design.
PART_BY_PART = {
    "directional",
    "directional, compressed",
    "low rank",
    "sparse",
    "sparse, 2 bits",
    "streaming sparse",
    "hierarchical low rank",
    "choco",
    "heloco",
    "streaming heloco",
}
MODEL = {"a": np.ones((4, 3)), "b": np.zeros(6), "c": np.ones(8, np.float32)}


def part_of(workers: Communicator, values: np.ndarray) -> np.ndarray:
    """This rank's part of an array: the whole, where a worker is one rank."""
    return np.split(values, len(workers.ranks_of(0)))[workers.part].copy()


def arenas(workers: Communicator) -> list[Arena]:
    wide = {name: part_of(workers, MODEL[name]) for name in "ab"}
    return [Arena(wide, workers), Arena({"c": part_of(workers, MODEL["c"])}, workers)]


def train(workers: Communicator, kind: Kind) -> list[dict[str, np.ndarray]]:
    """Parameters after each step, after a flush, and their mean."""
    params, averager = arenas(workers), kind.make(workers)
    averager.begin(params)
    seen = []
    for step in range(1, 10):
        for arena in params:
            for name, values in arena.items():
                index = part_of(workers, np.arange(MODEL[name].size).reshape(MODEL[name].shape))
                pull = values - np.cos(index + workers.rank + step)
                values -= (0.05 * (workers.rank + 1) * pull).astype(values.dtype)
        if kind.samples:
            averager.record_samples(workers.rank + step)
        averager.average_parameters(params)
        seen.append({name: view.copy() for arena in params for name, view in arena.items()})
    averager.flush(params)
    seen.append({name: view.copy() for arena in params for name, view in arena.items()})
    return [*seen, averager.mean_of(params)]


@pytest.mark.parametrize("name", [name for name in KINDS if name not in PART_BY_PART])
def test_two_ranks_a_worker_train_as_one_does_to_the_bit(name: str) -> None:
    whole = outcomes(2, lambda comm: train(comm, KINDS[name]))
    parts = outcomes(4, lambda comm: train(Workers.of(2, comm), KINDS[name]))
    for rank, history in enumerate(whole):
        for step, values in enumerate(history):
            for key, expected in values.items():
                found = [parts[2 * rank + part][step][key] for part in (0, 1)]
                np.testing.assert_array_equal(np.concatenate(found), expected, strict=True)


def begin(comm: Communicator, **options: Any) -> tuple[Workers, LocalSGD, Arena]:
    workers = Workers.of(2, comm)
    arena = Arena({"w": np.zeros(1 + workers.part)}, workers)
    return workers, LocalSGD(optim.SGD(arena, lr=1.0), 2, **options), arena


def test_a_nan_on_one_rank_is_the_same_error_on_all() -> None:
    def body(comm: Communicator) -> None:
        _, training, arena = begin(comm)
        for _ in range(2):
            arena.grad.flat[...] = np.nan if comm.rank == 3 else 1.0
            training.step()

    found = outcomes(4, body)
    assert {type(error) for error in found} == {NotFiniteError}
    assert len({str(error) for error in found}) == 1
    assert "2 values on rank 3 of worker 1, the first in 'w' (number 0)" in str(found[0])
    assert found[0].ranks == (1,)


def test_a_worker_with_a_nan_on_one_rank_is_left_out_whole() -> None:
    def body(comm: Communicator) -> list[float]:
        workers, training, arena = begin(comm, guard=Guard("leave out"))
        with warnings.catch_warnings():
            warnings.simplefilter("ignore")
            for _ in range(2):
                arena.grad.flat[...] = np.nan if comm.rank == 3 else -1.0 - workers.rank
                training.step()
        return arena.flat.tolist()

    # Worker 1 would have moved both parts by 4.
    assert outcomes(4, body) == [[2.0], [2.0, 2.0], [2.0], [2.0, 2.0]]


def test_samples_of_a_worker_are_those_of_its_ranks_together() -> None:
    def body(comm: Communicator) -> list[float]:
        workers, training, arena = begin(comm)
        for _ in range(2):
            # 1 + 2 samples a step on worker 0, and 9 on worker 1.
            training.record_samples([1, 2, 0, 9][comm.rank])
            arena.grad.flat[...] = -2.0 * workers.rank
            training.step()
        return arena.flat.tolist()

    assert outcomes(4, body) == [[3.0], [3.0, 3.0], [3.0], [3.0, 3.0]]


def test_gradients_are_clipped_by_the_norm_of_all_parts() -> None:
    def body(comm: Communicator) -> float:
        workers = Workers.of(2, comm)
        arena = Arena({"w": np.zeros(1)}, workers)
        stage = GradientStage(comm=workers, max_norm=1.0)
        training = LocalSGD(optim.SGD(arena, lr=1.0), 2, synchronous_steps=1, gradients=stage)
        arena.grad.flat[...] = [3.0, 4.0][workers.part]
        training.step()
        return float(arena.flat[0])

    assert outcomes(4, body) == pytest.approx([-0.6, -0.8, -0.6, -0.8])


def resumed(comm: Communicator, folder: Path, count: int, steps: range) -> list[float]:
    """Trains over these steps, after those of the checkpoint that there is."""
    workers = Workers.of(count, comm) if count > 1 else comm
    arena = Arena({"w": np.zeros(4 // count)}, workers)
    training = DiLoCo(optim.SGD(arena, lr=0.5, momentum=0.9), 2)
    saves = Checkpoints(folder, {"params": arena, "training": training}, when=every(3))
    assert (saves.load() or 0) == steps.start
    for step in steps:
        arena.grad.flat[...] = part_of(workers, np.arange(4.0)) + workers.rank + step
        training.step()
        saves.after(step + 1)
    saves.close()
    return arena.flat.tolist()


@pytest.mark.filterwarnings("ignore:the checkpoint was saved by")
def test_a_checkpoint_resumes_on_any_number_of_workers_with_the_same_parts(tmp_path: Path) -> None:
    whole = outcomes(4, lambda comm: resumed(comm, tmp_path / "whole", 2, range(8)))
    for count, folder in ((2, tmp_path / "parts"), (1, tmp_path / "one")):
        outcomes(2 * count, partial(resumed, folder=folder, count=count, steps=range(3)))
    for folder in ("parts", "one"):
        shutil.copytree(tmp_path / folder, tmp_path / f"{folder} again")
    parts, again = tmp_path / "parts", tmp_path / "parts again"
    assert outcomes(4, partial(resumed, folder=parts, count=2, steps=range(3, 8))) == whole
    with pytest.warns(UserWarning, match="saved by 4 ranks on hosts 4; 6 continue with it"):
        more = outcomes(6, partial(resumed, folder=again, count=2, steps=range(3, 8)))
    one = outcomes(3, partial(resumed, folder=tmp_path / "one again", count=1, steps=range(3, 8)))
    assert [more[rank] + more[rank + 1] for rank in (0, 2, 4)] == one
    for error in outcomes(4, partial(resumed, folder=parts, count=1, steps=range(3, 4))):
        with pytest.raises(
            CheckpointError, match="workers of 2 ranks each, as it was saved, got 1"
        ):
            raise error


def test_a_worker_skips_a_step_if_one_of_its_ranks_does() -> None:
    def body(comm: Communicator) -> list[float]:
        _, training, arena = begin(comm)
        arena.grad.flat[...] = -1.0
        (training.skip_step if comm.rank == 3 else training.step)()
        return arena.flat.tolist()

    assert outcomes(4, body) == [[1.0], [1.0, 1.0], [0.0], [0.0, 0.0]]


def test_ranks_of_a_worker_that_take_other_steps_are_an_error_at_once() -> None:
    def body(comm: Communicator) -> None:
        _, training, _ = begin(comm)
        training.step()
        (training.flush if comm.rank == 3 else training.step)()

    found = outcomes(4, body)
    assert [type(error) for error in found] == 2 * [RankFailure] + 2 * [MismatchError]
    for error in found:
        assert "rank 2 of worker 1: step 2 (collect" in str(error)
        assert "rank 3 of worker 1: samples (collect" in str(error)


def test_uneven_data_is_that_of_whole_workers() -> None:
    def body(comm: Communicator) -> tuple[int, float]:
        workers, training, arena = begin(comm)
        with training.uneven():
            for _ in range([1, 4][workers.rank]):
                arena.grad.flat[...] = -1.0
                training.step()
        return training.averager.step, float(arena.flat[0])

    # After step 2 all have the mean of 1 and 2, and only worker 1 moves after it.
    assert outcomes(4, body) == [(4, 3.5)] * 4


def test_each_rank_writes_its_telemetry(tmp_path: Path) -> None:
    def body(comm: Communicator) -> None:
        _, training, _ = begin(comm)
        with Telemetry(tmp_path, training):
            training.step()
            training.step()

    run_threads(4, body)
    for rank in range(4):
        run, held, _ = map(json.loads, (tmp_path / f"rank-{rank}.jsonl").read_text().splitlines())
        assert (run["rank"], run["size"], held["workers"]) == (rank, 4, 4)


def asynchronous(comm: Communicator, **options: Any) -> tuple[Workers, DecoupledDiLoCo, Arena]:
    workers = Workers.of(2, comm)
    arena = Arena({"w": np.zeros(2 + workers.part)}, workers)
    options = {"outer_lr": 1.0, "outer_momentum": 0.0, **options}
    return workers, DecoupledDiLoCo(optim.SGD(arena, lr=1.0), fragments=1, **options), arena


def test_a_flush_of_asynchronous_training_weighs_workers_by_the_samples_of_all_ranks() -> None:
    """Workers have taken 2 steps of 1 and 3, with 1 + 2 and 3 + 4 samples in each.

    The weights are tokens * tokens / steps, so 6 * 3 and 14 * 7.
    """

    def body(comm: Communicator) -> list[float]:
        workers, training, arena = asynchronous(comm, period=50)
        for _ in range(2):
            arena.grad.flat[...] = -1.0 - 2 * workers.rank
            training.averager.record_samples(1 + comm.rank)
            training.step()
        training.flush()
        return arena.flat.tolist()

    expected = (18 * 2.0 + 98 * 6.0) / 116
    for rank, values in enumerate(outcomes(4, body)):
        assert values == pytest.approx([expected] * (2 + rank % 2))


def test_a_worker_restarts_in_asynchronous_training_if_one_of_its_ranks_has_a_nan() -> None:
    def body(comm: Communicator) -> tuple[int, bool]:
        _, training, arena = asynchronous(comm, period=1)
        restarts = 0
        with warnings.catch_warnings():
            warnings.simplefilter("ignore")
            for step in range(300):
                arena.grad.flat[...] = np.nan if (comm.rank, step) == (3, 20) else -1.0
                training.step()
                restarts += training.averager.rule.rounds.watch.left_out
                compute()
            training.flush()
        return restarts, bool(np.isfinite(arena.flat).all())

    found = outcomes(4, body)
    assert [finite for _, finite in found] == [True] * 4
    assert found[0][0] == found[1][0] == 0 < found[2][0] == found[3][0]


def steps_of_one(comm: Communicator, lost: int) -> tuple[int, list[float]]:
    """Fifty asynchronous steps that each add 1, unless this rank is lost after the third."""
    rank = comm.rank
    workers, training, arena = asynchronous(comm, period=2, staleness=1000)
    for step in range(50):
        if (rank, step) == (lost, 3):
            raise MemoryError("this rank is lost")
        arena.grad.flat[...] = -1.0
        training.step()
        compute()
    training.flush()
    return workers.size, arena.flat.tolist()


@pytest.mark.parametrize("lost", [0, 3])
def test_others_continue_asynchronous_training_when_a_worker_loses_a_rank(lost: int) -> None:
    found = run_threads(6, steps_of_one, lost, fault_tolerant=True)
    assert [size for size, _ in found] == [2] * 4
    assert found[:2] == found[2:]


@pytest.mark.parametrize("lost", [0, 3])
def test_a_worker_that_loses_a_rank_costs_the_others_no_step(lost: int) -> None:
    """The clock is simulated, since a merge weighs copies by their steps, which timing decides."""
    cluster = {"workers": 6, "hosts": "6", "network": "host=50GB/s,1us", "step_time_s": 1e-3}
    found = simulate(partial(steps_of_one, lost=lost), faults={}, **cluster).results
    assert found == [(2, [50.0] * 2), (2, [50.0] * 3)] * 2


def test_what_cannot_work_in_parts_is_refused_when_it_is_made(tmp_path: Path) -> None:
    def body(comm: Communicator) -> None:
        for words, options in {
            "on_time must be False": {"on_time": True, "quorum": Quorum(2)},
            "log and replay must be None": {"log": tmp_path / "run"},
        }.items():
            with pytest.raises(ValueError, match=words):
                asynchronous(comm, **options)

    outcomes(4, body)

    def replaced(comm: Communicator) -> None:
        with pytest.raises(ValueError, match="several ranks cannot be replaced while a job runs"):
            Survival(begin(comm)[1])
        with pytest.raises(ValueError, match="several ranks cannot join a running job"):
            asynchronous(comm)

    run_threads(4, replaced, fault_tolerant=True, respawn=True)


@pytest.mark.parametrize("lost", [0, 3])
def test_others_continue_when_a_worker_loses_a_rank(lost: int) -> None:
    def body(comm: Communicator, count: int, lost: int) -> list[Any]:
        rank = comm.rank
        workers = Workers.of(count, comm) if count > 1 else comm
        arena = Arena({"w": np.zeros(4 // count)}, workers)
        training = DiLoCo(optim.SGD(arena, lr=0.1), 2)
        survival = Survival(training)
        for step in range(8):
            if (rank, step) == (lost, 3):
                raise MemoryError("this rank is lost")
            arena.grad.flat[...] = part_of(workers, np.arange(4.0)) + rank // count + step
            training.step()
        return [survival.lost, workers.size, *arena.flat.tolist()]

    parts = run_threads(6, body, 2, lost, fault_tolerant=True)
    whole = run_threads(3, body, 1, lost // 2, fault_tolerant=True)
    assert [len(parts), *map(len, whole)] == [4, 6, 6]
    for worker, expected in enumerate(whole):
        first, second = parts[2 * worker], parts[2 * worker + 1]
        assert [*first, *second[2:]] == expected
        assert second[:2] == expected[:2] == [1, 2]


def test_outer_state_costs_a_rank_its_part() -> None:
    def body(comm: Communicator) -> int:
        workers = Workers.of(2, comm)
        arena = Arena({"w": np.zeros(1000)}, workers)
        training = DiLoCo(optim.SGD(arena, lr=1.0), 2)
        training.step()
        state = training.averager.state_dict()["outer"]
        return sum(array.size for arrays in state["arrays"] for array in arrays.values())

    # The anchor and a momentum of 1000 parameters, divided between the two workers.
    assert outcomes(4, body) == [1000] * 4


def test_the_traffic_of_rounds_includes_the_calls_within_a_worker() -> None:
    def work(comm: Communicator) -> None:
        workers = Workers.of(2, comm)
        params = Arena({"w": np.zeros(3)}, workers)
        averager = ModelAverager(every(1), workers)
        before = workers.traffic
        averager.average_parameters(params)
        assert averager.traffic.calls == (workers.traffic - before).calls

    run_threads(4, work, hosts="2+2")
