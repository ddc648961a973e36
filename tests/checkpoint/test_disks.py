"""Checkpoints of hosts that have no folder in common, and of which some lose their disk."""

from __future__ import annotations

import json
import os
import shutil
import sys
import warnings
from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from checkpoint.saving import Saving, names, saved
from localsgd import (
    SCAFFOLD,
    Arena,
    AutoSGD,
    CheckpointError,
    Checkpoints,
    Communicator,
    DecoupledDiLoCo,
    DiLoCo,
    ShardSampler,
    every,
    optim,
    run_threads,
)
from localsgd.checks import folder_lock
from localsgd.data import RandomStreams
from localsgd.operations.checkpoint import disks, files
from localsgd.operations.checkpoint.folder import CheckpointFolder
from support.averager_kinds import KINDS, arenas, train
from support.marked import long
from support.watchdog import run_program

pytestmark = pytest.mark.main

METHODS: dict[str, Callable[..., Any]] = {
    "auto": partial(AutoSGD, settings={0: {"period": 4, "bits": 4, "fragments": 2, "delay": 1}}),
    "auto, synchronous": partial(AutoSGD, settings={0: {"bits": 8}}),
    "diloco": partial(DiLoCo, period=4),
    "scaffold": partial(SCAFFOLD, period=4),
}


class Job:
    """Runs jobs on machines that are named by letters, such as ``"aab"`` for three ranks."""

    def __init__(self, root: Path) -> None:
        self.root, self.said = root, list[str]()

    def run(self, machines: str, work: Callable[[Path, Communicator], Any]) -> list[Any]:
        """Machines with the same letter in another case share a disk."""
        hosts = [[r for r, it in enumerate(machines) if it == name] for name in set(machines)]
        with warnings.catch_warnings(record=True) as caught:
            warnings.simplefilter("always")
            found = run_threads(
                len(machines),
                lambda comm: work(self.root / machines[comm.rank].lower(), comm),
                hosts=hosts,
            )
        self.said = [str(it.message) for it in caught]
        return found

    def save(self, machines: str, *steps: int, keep: int = 2, start: int | None = None) -> None:
        """Resumes and saves; the value of a rank is the step, and a hundredth of its number."""

        def work(folder: Path, comm: Communicator) -> None:
            saving = Saving(folder, comm, keep=keep)
            saving.load(start)
            saving.save(*steps, run=comm.rank)
            saving.saves.close()

        self.run(machines, work)

    def load(self, machines: str) -> list[float | None]:
        return self.run(machines, lambda folder, comm: Saving(folder, comm).load())

    def forget_histories(self) -> None:
        """Makes all checkpoints those of a release that did not record their runs."""
        for path in self.root.glob("*/*/manifest.json"):
            content = json.loads(path.read_text())
            del content["sha256"], content["history"], content["superseded"]
            path.write_text(json.dumps({**content, "sha256": files.digest_of(content)}))

    def files(self, machine: str, step: int) -> list[str]:
        return sorted(it.stem for it in (self.root / machine / f"step-{step:09d}").iterdir())


@pytest.fixture
def job(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Job:
    monkeypatch.setattr(disks, "_PIECE_BYTES", 1_000)
    return Job(tmp_path)


def trained(method: str, steps: int, folder: Path, comm: Communicator) -> dict[str, Any]:
    """Workers learn the mean of their targets, and save after every 9th step."""
    params = Arena({"w": np.zeros(64), "b": np.zeros(32)}, comm)
    training = METHODS[method](optim.SGD(params, lr=0.1))
    sampler, streams = ShardSampler(1_000, 2, seed=0, comm=comm), RandomStreams(0, comm=comm)
    parts = {"params": params, "training": training, "sampler": sampler, "streams": streams}
    with Checkpoints(folder, parts, comm, when=every(9)) as saves:
        step, saved = saves.load(), None
        loaded, batches = params.flat.copy(), iter(sampler)
        while training.steps < steps:
            next(batches)
            params.grad.flat[...] = params.flat - streams.own.normal(5, 0.01, params.flat.size)
            training.step()
            if saves.after(training.steps):
                saved = params.flat.copy()
    training.close()
    found = {"step": step, "loaded": loaded, "saved": saved, "end": params.flat.copy()}
    return {**found, "number": streams.own.random()}


@pytest.mark.parametrize("machines", ["ab", "aabb"])
@pytest.mark.parametrize("method", ["auto", "diloco"])
def test_hosts_with_own_disks_resume_bit_for_bit(job: Job, method: str, machines: str) -> None:
    whole = job.run(machines.replace("a", "x").replace("b", "X"), partial(trained, method, 30))
    job.run(machines, partial(trained, method, 20))
    resumed = job.run(machines, partial(trained, method, 30))
    assert [it["step"] for it in resumed] == [20] * len(machines) and not job.said
    assert [it["end"].tobytes() for it in resumed] == [it["end"].tobytes() for it in whole]


def test_each_disk_has_the_files_of_its_ranks_and_nothing_else(job: Job) -> None:
    job.save("abAb", 1, 2, 3)
    assert names(job.root / "a") == names(job.root / "b") == ["2", "3"]
    assert job.files("a", 3) == ["manifest", "rank-00000", "rank-00002"]
    assert job.files("b", 3) == ["manifest", "rank-00001", "rank-00003"]


def test_ranks_get_their_own_state_also_on_another_machine(job: Job) -> None:
    job.save("aabb", 1)
    assert job.load("bbaa") == [1.0, 1.01, 1.02, 1.03] and not job.said


def test_more_ranks_start_from_the_mean_of_all_disks(job: Job) -> None:
    job.save("ab", 1)
    assert job.load("cbad") == pytest.approx([1.005] * 4)


@pytest.mark.limit_s(1800)
@pytest.mark.parametrize(
    "options",
    ["--depth 1", *long("--depth 2", "--depth 2 --as-released", "--depth 1 --disks 3")],
)
def test_a_job_resumes_after_any_saves_kills_and_loads_of_older_steps(options: str) -> None:
    ended = run_program(
        [sys.executable, "-m", "checkpoint.killed_saves", *options.split()],
        env={**os.environ, "PYTHONPATH": str(Path(__file__).parents[1])},
        timeout=1700,
    )
    assert ended.stdout.endswith(" sequences\n"), ended.stderr


def test_a_checkpoint_that_one_disk_has_not_named_is_loaded_and_named_later(
    job: Job, monkeypatch: pytest.MonkeyPatch
) -> None:
    job.save("abb", 1, keep=1)
    commit = CheckpointFolder._commit

    def only_first(folder: CheckpointFolder, *arguments: Any) -> None:
        if folder.path.name == "b":
            raise OSError("switched off")
        commit(folder, *arguments)

    monkeypatch.setattr(CheckpointFolder, "_commit", only_first)
    with pytest.raises(CheckpointError, match="switched off"):
        job.save("abb", 2, keep=1)
    monkeypatch.undo()
    assert job.load("abb") == job.load("bba") == [2.0, 2.01, 2.02]
    job.save("abb", 3)
    assert names(job.root / "a") == names(job.root / "b") == ["2", "3"]


@pytest.mark.parametrize("late", ["a", "b"])
def test_a_kill_of_an_earlier_release_after_going_back_leads_to_the_loaded_step(
    job: Job, late: str
) -> None:
    job.save("ab", 20)
    # With other values than the second time.
    job.save("ba", 30)
    before = shutil.copytree(job.root / late, job.root / "before")
    job.save("ab", 30, start=20)
    shutil.rmtree(job.root / late)
    before.rename(job.root / late)
    assert job.load("ab") == [20.0, 20.01]
    assert job.said == [
        f"skipped a checkpoint:  step 30: no host has the file of rank {'ab'.index(late)}"
    ]


def test_a_damaged_file_on_one_disk_leads_to_the_previous_checkpoint(job: Job) -> None:
    job.save("ab", 1, 2)
    (job.root / "b/step-000000002/rank-00001.safetensors").write_bytes(b"")
    assert job.load("ab") == [1.0, 1.01]


def test_a_machine_that_returns_does_not_set_the_job_back(job: Job) -> None:
    job.save("ab", 1, 2, keep=9)
    job.save("ac", 3, 4, keep=9)
    assert job.load("ab") == [4.0, 4.0]
    job.save("a", 5, keep=9)
    assert job.load("ba") == [5.0, 5.0]


def test_checkpoints_of_one_step_from_two_jobs_are_not_mixed(job: Job) -> None:
    job.save("ab", 1)
    shutil.rmtree(job.root / "a")
    saved(job.root / "a", 1, run=50)
    job.forget_histories()
    assert job.load("ab") == job.load("ba") == [1.5, 1.5]


@pytest.mark.parametrize(("step", "is_old"), [(1, False), (3, False), (9, False), (9, True)])
def test_disks_of_different_runs_are_refused(job: Job, step: int, is_old: bool) -> None:
    job.save("b", step)
    if is_old:
        job.forget_histories()
    job.save("a", 2, 3)
    words = (
        f"different runs: .*/a of rank 0 is at step 3, and .*/b of rank 1 at step {step}. Rename"
    )
    with pytest.raises(CheckpointError, match=words):
        job.save("ab", 10, 11)
    (job.root / "b").rename(job.root / "elsewhere")
    assert job.load("ab") == [3.0, 3.0]


@pytest.mark.parametrize("apart", [("a", "b"), ("ac", "bd")])
def test_disks_that_have_continued_separately_are_refused(job: Job, apart: Sequence[str]) -> None:
    job.save("ab", 1)
    job.save(apart[0], 2)
    job.save(apart[1], 3)
    with pytest.raises(CheckpointError, match="continued one run separately"):
        job.load("ab")


def test_a_stale_disk_does_not_replace_a_single_checkpoint_that_is_complete(job: Job) -> None:
    job.save("ab", 1)
    job.save("a", 2)
    job.save("bc", 3)
    with pytest.raises(CheckpointError, match="continued one run separately"):
        job.load("abc")


@pytest.mark.parametrize("step", [15, 20, 35])
@pytest.mark.parametrize("is_old", [False, True])
def test_steps_that_were_set_aside_do_not_return_with_a_host(
    job: Job, step: int, is_old: bool
) -> None:
    job.save("ab", 10, 20, 30, keep=3)
    if is_old:
        job.forget_histories()
    job.save("a", step, start=10, keep=1)
    for path in job.root.glob("a/*.set-aside"):
        shutil.rmtree(path)
    assert job.load("ab") == job.load("ba") == [step, step]
    job.save("ab", 40, keep=1)
    assert is_old or names(job.root / "b") == ["20.set-aside", "30.set-aside", "40"]


def test_a_run_that_was_started_again_does_not_return_with_a_host(job: Job) -> None:
    job.save("ab", 10, 20)
    saved(job.root / "a", 1)
    assert job.load("ba") == [1.0, 1.0]
    assert "skipped a checkpoint:  step 20, rank 0: this run does not continue it" in job.said


def test_a_checkpoint_that_is_renamed_back_on_one_disk_is_resumed(job: Job) -> None:
    job.save("a", 10, 20)
    job.save("ab", 11, start=10)
    (job.root / "a/step-000000020.set-aside").rename(job.root / "a/step-000000020")
    assert job.load("ab") == [20.0, 20.0]


def test_a_host_may_return_with_half_of_the_checkpoint_in_which_it_was_lost(job: Job) -> None:
    job.save("ab", 10, 20)
    shutil.rmtree(job.root / "a/step-000000020")
    job.save("a", 15)
    assert job.load("ab") == [15.0, 15.0]


def test_checkpoints_that_do_not_know_their_run_are_never_deleted(job: Job) -> None:
    job.save("a", 2, 3)
    job.save("b", 9)
    job.forget_histories()
    job.save("ab", 10, 11, keep=1)
    assert (names(job.root / "a"), names(job.root / "b")) == (["2", "3", "11"], ["9", "11"])


@pytest.mark.parametrize("machines", ["ab", "ba"])
def test_a_folder_that_cannot_be_made_is_named_at_the_start(job: Job, machines: str) -> None:
    (job.root / "b").touch()
    with pytest.raises(CheckpointError, match=f"rank {machines.index('b')}: .*/b/saved"):
        job.run(machines, lambda folder, comm: Saving(folder / "saved", comm))


def test_a_host_that_cannot_write_loads_and_is_named_in_the_first_step(
    job: Job, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Root may write everywhere, so the system's refusal is played."""
    job.save("a", 1)
    system_open = os.open

    def read_only(path: Any, flags: int, *others: Any, **named: Any) -> int:
        if Path(path).is_relative_to(job.root / "b") and flags & (os.O_WRONLY | os.O_RDWR):
            raise OSError(30, "Read-only file system")
        return system_open(path, flags, *others, **named)

    monkeypatch.setattr(os, "open", read_only)

    def work(folder: Path, comm: Communicator) -> None:
        saving = Saving(folder, comm, when=every(1000))
        assert saving.load() == 1.0
        with pytest.raises(CheckpointError, match="rank 1 cannot write .*/b .Read-only"):
            saving.saves.after(2)

    job.run("ab", work)


def test_a_shared_checkpoint_without_a_file_is_still_refused(job: Job) -> None:
    job.save("aA", 1)
    (job.root / "a/step-000000001/rank-00001.safetensors").unlink()
    for machines in ("aA", "ab"):
        with pytest.raises(CheckpointError, match="no checkpoint is complete"):
            job.load(machines)


def test_a_second_job_on_one_of_the_disks_is_refused_on_all_ranks(job: Job) -> None:
    other = Saving(job.root / "b")
    other.save(1)
    # As if it were another process.
    folder_lock._HELD.clear()

    def work(folder: Path, comm: Communicator) -> None:
        with pytest.raises(CheckpointError, match="rank 1: .*another job writes to"):
            Saving(folder, comm).save(2)

    job.run("ab", work)
    other.saves.close()


@pytest.mark.parametrize(
    ("before", "after", "left"),
    [("ab", "ac", [0]), ("ab", "cb", [1]), ("ab", "b", [1]), ("aabb", "ccb", [2, 3])],
)
@pytest.mark.parametrize("method", METHODS)
def test_one_disk_is_enough(
    job: Job, method: str, before: str, after: str, left: Sequence[int]
) -> None:
    first = job.run(before, partial(trained, method, 9))
    second = job.run(after, partial(trained, method, 120))
    assert len(job.said) == 1 and "Outer momentum and what compression" in job.said[0]
    for found in second:
        assert found["step"] == 9
        assert found["loaded"] == pytest.approx(np.mean([first[it]["saved"] for it in left], 0))
        assert found["end"] == pytest.approx(5, abs=0.1)
    assert len({it["number"] for it in second}) == len(after)


def test_a_round_in_the_background_is_dropped_with_the_lost_anchor(job: Job) -> None:
    def work(gradient: float, folder: Path, comm: Communicator) -> Any:
        params = Arena({"w": np.zeros(64), "b": np.zeros(32)}, comm)
        training = METHODS["auto"](optim.SGD(params, lr=0.1))
        with Checkpoints(folder, {"p": params, "t": training}, comm, when=every(8)) as saves:
            saves.load()
            for _ in range(8):
                params.grad.flat[...] = gradient * comm.rank
                training.step()
                saves.after(training.steps)
        return params.flat.copy()

    _, saved_values = job.run("ab", partial(work, 1.0))
    for values in job.run("cb", partial(work, 0.0)):
        assert saved_values.all() and values == pytest.approx(saved_values)


@pytest.mark.parametrize("after", ["ac", "cb", "b"])
def test_asynchronous_training_continues_from_one_disk(job: Job, after: str) -> None:
    def work(lr: float, folder: Path, comm: Communicator) -> Any:
        params = Arena({"w": np.zeros(64), "b": np.zeros(32)}, comm)
        training = DecoupledDiLoCo(optim.SGD(params, lr=0.1), period=4)
        with Checkpoints(folder, {"p": params, "t": training}, comm, when=every(99)) as saves:
            saves.load()
            for _ in range(9):
                params.grad.flat[...] = lr * (params.flat - 5)
                training.step()
            saves.save(training.steps)
        training.close()
        return training.steps, params.flat.copy()

    (_, first), _ = job.run("ab", partial(work, 1.0))
    # Without gradients, only outer momentum or a wrong anchor could move the model.
    for steps, values in job.run(after, partial(work, 0.0)):
        assert steps == 18 and first.all() and values == pytest.approx(first)


@pytest.mark.long
@pytest.mark.parametrize("name", KINDS)
def test_every_averager_continues_from_one_disk(job: Job, name: str) -> None:
    kind = KINDS[name]

    def work(steps: range, folder: Path, comm: Communicator) -> Any:
        params, averager = arenas(comm), kind.make(comm)
        with Checkpoints(folder, {"p": params, "a": averager}, comm, when=every(1)) as saves:
            assert (saves.load() or 0) == steps.start == averager.step
            averager.begin(params)
            train(kind, averager, params, steps)
            saves.save(steps.stop)
        averager.flush(params)
        return params[0].flat.copy()

    job.run("aabb", partial(work, range(9)))
    found = job.run("ccbb", partial(work, range(9, 20)))
    assert np.isfinite(found).all() and all((it == found[0]).all() for it in found)
