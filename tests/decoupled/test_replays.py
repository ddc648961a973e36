"""Runs that are done again without a change in the program, and what is compared."""

from __future__ import annotations

import json
import threading
import time
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from localsgd import (
    Arena,
    Communicator,
    DecoupledDiLoCo,
    MismatchError,
    Quorum,
    optim,
    run_threads,
    solo,
)
from localsgd.averagers.decoupled import NOTES, REPLAY, Replayed, noted_in, records_in
from localsgd.averagers.decoupled.offers import Offer
from localsgd.comm import connect
from localsgd.comm.communicator import Call
from localsgd.comm.transports.calling import CalledProcess
from support.marked import long
from support.watchdog import WAIT_S
from support.workers import compute


def trained(comm: Communicator, log: Path, steps: Sequence[int] = (14, 5, 9)) -> bytes:
    """Flushes after so many steps of rank 0, and as many more of others as their rank."""
    arena = Arena({name: np.ones(40, np.float32) for name in "abc"}, comm)
    inner = optim.SGD(arena, lr=0.05, momentum=0.5)
    training = DecoupledDiLoCo(inner, 4, 2, quorum=Quorum(1), staleness=10**6, log=log)
    for count in steps:
        for number in range(count + comm.rank):
            arena.grad.flat[:] = arena.flat - np.sin(number + comm.rank)
            training.step()
        training.flush()
    return arena.flat.tobytes()


def files_of(folder: Path) -> dict[str, tuple[str, int]]:
    return {
        path.name: (path.read_text(), path.stat().st_mtime_ns) for path in folder.glob("*.jsonl")
    }


@pytest.mark.parametrize("size", [2, *long(1, 3, 4)])
def test_a_run_with_flushes_is_done_again_and_nothing_is_written(
    tmp_path: Path, size: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    log, notes = tmp_path / "runs" / "a", tmp_path / "notes"
    run = run_threads(size, lambda comm: trained(comm, log), deadline_s=WAIT_S)
    before = files_of(log)
    assert len(before) == 2 * size
    notes.mkdir()
    for asked, place in ((log, log), (tmp_path / "runs", log)):
        monkeypatch.setenv(REPLAY, str(asked))
        monkeypatch.setenv(NOTES, str(notes))
        again = run_threads(size, lambda comm: trained(comm, log), deadline_s=WAIT_S)
        assert again == run and files_of(log) == before
        assert noted_in(notes) == [Replayed(str(place), 3, 3)]
    assert records_in(tmp_path / "runs") == {log: size}


def test_a_run_in_the_folder_of_another_keeps_that_and_both_are_done_again(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """What the third worker had written there is no part of the second run."""
    larger = run_threads(3, lambda comm: trained(comm, tmp_path), deadline_s=WAIT_S)
    # A folder that the user has renamed is no reason to stop.
    (tmp_path / "earlier-7-good").mkdir()
    run = run_threads(2, lambda comm: trained(comm, tmp_path), deadline_s=WAIT_S)
    with monkeypatch.context() as replaying:
        replaying.setenv(REPLAY, str(tmp_path / "earlier-1"))
        assert run_threads(3, lambda comm: trained(comm, tmp_path), deadline_s=WAIT_S) == larger
    monkeypatch.setenv(REPLAY, str(tmp_path))
    assert run_threads(2, lambda comm: trained(comm, tmp_path), deadline_s=WAIT_S) == run


def test_a_guest_cannot_replay_what_it_has_not_done(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    trained(solo(), tmp_path)
    monkeypatch.setenv(REPLAY, str(tmp_path))
    guest = connect(CalledProcess(Call({"worker": None})))
    with pytest.raises(
        ValueError, match="joined the recorded run can join a replay, got another one that wants"
    ):
        trained(guest, tmp_path)


def test_how_far_a_run_with_a_long_path_was_done_again_is_noted(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    log, notes = tmp_path.joinpath(*["runs of a long name"] * 20), tmp_path / "notes"
    notes.mkdir()
    trained(solo(), log)
    monkeypatch.setenv(REPLAY, str(log))
    monkeypatch.setenv(NOTES, str(notes))
    trained(solo(), log)
    assert noted_in(notes) == [Replayed(str(log), 3, 3)]


def test_a_program_that_logs_nothing_runs_as_always(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv(REPLAY, str(tmp_path))
    arena = Arena({"w": np.ones(1)}, solo())
    training = DecoupledDiLoCo(optim.SGD(arena, lr=0.1), 2, 1, quorum=Quorum(1))
    training.flush()


def change(path: Path, to: Callable[[list[dict[str, Any]]], object]) -> None:
    lines = [json.loads(line) for line in path.read_text().splitlines()]
    to(lines)
    path.write_text("".join(json.dumps(line) + "\n" for line in lines))


def spoil_digest(lines: list[dict[str, Any]]) -> None:
    second = [line for line in lines if line["kind"] == "flush"][1]
    second["digests"][1] = "0" * 64


def test_another_digest_is_an_error_on_every_rank_that_names_fragment_and_rank(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Rank 1 has taken 15 and 6 steps at its second flush."""
    run_threads(3, lambda comm: trained(comm, tmp_path), deadline_s=WAIT_S)
    change(tmp_path / "worker-1.jsonl", spoil_digest)
    monkeypatch.setenv(REPLAY, str(tmp_path))

    def body(comm: Communicator) -> None:
        with pytest.raises(
            MismatchError,
            match=r"flush 2 of \S+ must end with the digests of its record, got others: fragment 1 "
            r"on rank 1 after its step 21$",
        ):
            trained(comm, tmp_path)

    run_threads(3, body, deadline_s=WAIT_S)


def test_other_parameters_are_found(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """A step of another length gives other numbers, by the same log."""

    def run(lr: float) -> None:
        arena = Arena({name: np.ones(40, np.float32) for name in "abc"}, solo())
        inner = optim.SGD(arena, lr=lr)
        training = DecoupledDiLoCo(inner, 4, 2, quorum=Quorum(1), log=tmp_path)
        for _ in range(9):
            arena.grad.flat[:] = arena.flat
            training.step()
        training.flush()

    run(0.05)
    monkeypatch.setenv(REPLAY, str(tmp_path))
    run(0.05)
    with pytest.raises(MismatchError, match="flush 1 of .* fragment 0, 1 on rank 0 after its st"):
        run(0.0501)


@pytest.mark.parametrize(
    ("steps", "words"),
    [
        ((14, 4), r"flush 2 of \S+ must come after step 19 of rank 0, got step 18"),
        ((14, 5, 9, 1), r"flush 4 of \S+ must be in the record, .* after step 29 of rank 0"),
    ],
)
def test_flushes_that_were_not_recorded_are_named(
    tmp_path: Path, steps: Sequence[int], words: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    trained(solo(), tmp_path)
    monkeypatch.setenv(REPLAY, str(tmp_path))
    with pytest.raises(MismatchError, match=words):
        trained(solo(), tmp_path, steps)


def test_a_run_that_is_none_is_named(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv(REPLAY, str(tmp_path))
    with pytest.raises(FileNotFoundError, match=r"that log= has written, with owner-0\.jsonl, got"):
        trained(solo(), tmp_path)
    monkeypatch.delenv(REPLAY)
    trained(solo(), tmp_path / "a")
    trained(solo(), tmp_path / "b")
    monkeypatch.setenv(REPLAY, str(tmp_path))
    with pytest.raises(FileNotFoundError, match=r"with log='c', .* got \['a', 'b'\]"):
        trained(solo(), Path("c"))
    (tmp_path / "a" / "owner-0.jsonl").write_text("[]\n")
    with pytest.raises(ValueError, match="owner-0.jsonl must begin with the settings of the run"):
        records_in(tmp_path)


def test_what_is_merged_after_a_flush_stands_behind_it_in_the_log(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Rank 0 owns the fragment, and is slow to make a digest: rank 1 takes 200 steps meanwhile."""
    went_on, digest_of = threading.Event(), Offer.digest

    def slowly(offer: Offer, arenas: Sequence[Arena]) -> str:
        assert arenas[0].comm.rank or went_on.wait(WAIT_S)
        return digest_of(offer, arenas)

    monkeypatch.setattr(Offer, "digest", slowly)

    def body(comm: Communicator) -> None:
        arena = Arena({"w": np.ones(3)}, comm)
        inner = optim.SGD(arena, lr=0.1)
        training = DecoupledDiLoCo(inner, 2, 1, quorum=Quorum(1), staleness=10**6, log=tmp_path)
        for count in (4, 200 * comm.rank):
            for _ in range(count):
                compute()
                training.step()
            if count > 4:
                went_on.set()
            training.flush()

    run_threads(2, body, deadline_s=WAIT_S)
    lines = [json.loads(text) for text in (tmp_path / "owner-0.jsonl").read_text().splitlines()]
    kinds = [line["kind"] for line in lines]
    before = [line for line in lines[: kinds.index("flush")] if line["kind"] != "run"]
    assert before and all(one["step"] <= 4 for line in before for one in line["who"])


def test_a_run_that_ended_without_a_flush_is_done_again(tmp_path: Path) -> None:
    """Though the owner of the fragment ends long before the worker that needs its merges."""
    rests, ended = threading.Event(), threading.Event()
    steps = {0: 4}

    def train(comm: Communicator, **folder: Path) -> bytes:
        arena = Arena({"a": np.ones(40, np.float32)}, comm)
        inner = optim.SGD(arena, lr=0.05)
        training = DecoupledDiLoCo(inner, 2, 1, quorum=Quorum(1), staleness=10**6, **folder)

        def step() -> None:
            arena.grad.flat[:] = arena.flat - np.sin(training.averager.step + comm.rank)
            training.step()

        if comm.rank in steps:
            for taken in range(steps[comm.rank]):
                # The last step of one comes after the other has ended.
                while taken == steps.get(1, 0) - 1 and not training.averager.rule.part.roster.lost:
                    time.sleep(0.01)
                step()
            rests.set()
            assert ended.wait(WAIT_S)
            return arena.flat.tobytes()
        step()
        assert rests.wait(WAIT_S)
        offer = training.averager.rule.part.offers[0]
        merges = offer.taken + 3
        while offer.taken < merges:
            step()
        steps[1] = training.averager.step
        ended.set()
        return arena.flat.tobytes()

    run = run_threads(2, lambda comm: train(comm, log=tmp_path))
    assert run_threads(2, lambda comm: train(comm, replay=tmp_path)) == run


def test_a_run_of_format_3_is_replayed_with_its_frozen_parameters_in_the_fragments(tmp_path):
    """Such a run has the same record as one in which the parameter has gradient 0."""

    def work(comm, **folder):
        arena = Arena({"a": np.ones(5), "b": np.ones(4), "c": np.ones(3)}, comm)
        inner = optim.SGD(arena, lr=0.05)
        training = DecoupledDiLoCo(inner, 4, 2, staleness=10**6, **folder)
        if "replay" in folder:
            inner.param_groups[0]["params"] = ["b", "c"]
        for number in range(10):
            arena.grad.flat[5:] = np.sin(number + comm.rank)
            training.step()
        training.flush()
        return arena.flat.tolist()

    recorded = run_threads(2, lambda comm: work(comm, log=tmp_path), deadline_s=WAIT_S)
    for path in tmp_path.glob("*.jsonl"):
        head, *lines = path.read_text().splitlines(keepends=True)
        path.write_text("".join([json.dumps({**json.loads(head), "format": 3}), "\n", *lines]))
    assert run_threads(2, lambda comm: work(comm, replay=tmp_path), deadline_s=WAIT_S) == recorded
