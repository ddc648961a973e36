"""What a job finds when it loads: the newest, parts of it, or an error that says what to do."""

from __future__ import annotations

import json
import shutil
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from checkpoint.saving import Saving, damage, loaded, names, saved
from localsgd import (
    Arena,
    CheckpointError,
    Checkpoints,
    Communicator,
    LocalSGD,
    ShardSampler,
    every,
    optim,
    run_threads,
    solo,
)
from localsgd.operations.checkpoint import files, newest, rank_files


def test_chosen_parts_are_loaded_by_name(tmp_path: Path) -> None:
    """The data set has grown: its position begins anew, all else continues; on more ranks, too."""

    def made(comm: Communicator, samples: int) -> tuple[Any, ...]:
        params = Arena({"w": np.zeros(3)}, comm)
        training = LocalSGD(optim.SGD(params, lr=0.1, momentum=0.9), period=2, comm=comm)
        sampler = ShardSampler(samples, 5, seed=0, comm=comm)
        parts = {"params": params, "training": training, "sampler": sampler}
        return params, training, sampler, Checkpoints(tmp_path, parts, comm, when=every(1))

    def before(comm: Communicator) -> None:
        params, training, sampler, saves = made(comm, 100)
        for step, _ in zip(range(1, 5), sampler, strict=False):
            params.grad["w"] += 1.0
            training.step()
            saves.after(step)
        saves.close()

    def later(comm: Communicator) -> tuple[int, int, float]:
        params, training, sampler, saves = made(comm, 200)
        with pytest.raises(ValueError, match="200"):
            saves.load()
        assert saves.load(parts=["params", "training"]) == 4
        assert saves.load(3, parts=["params"]) == 3
        saves.close()
        return training.averager.step, sampler.position, round(float(params["w"][0]), 6)

    run_threads(2, before)
    # Momentum 0.9: -0.1 * (1 + 1.9 + 2.71).
    assert run_threads(2, later) == [(4, 0, -0.561)] * 2


def test_arrays_of_other_parts_are_not_read(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    read: list[str] = []
    restored = rank_files.restored
    monkeypatch.setattr(
        rank_files,
        "restored",
        lambda value, arrays: (read.extend(arrays), restored(value, arrays))[1],
    )
    one, two = np.ones(2), np.ones(3)
    saves = Checkpoints(tmp_path, {"one": {"x": one}, "two": {"x": two}}, solo(), when=every(1))
    saves.save(1)
    saves.load(parts=["two"])
    assert read == ["state/two/x"]
    saves.close()


def test_parts_that_are_not_there_are_named(tmp_path: Path) -> None:
    def saves_of(*names: str) -> Checkpoints:
        parts = {name: {"x": np.zeros(1)} for name in names}
        return Checkpoints(tmp_path, parts, solo(), when=every(1))

    saves = saves_of("model", "averages")
    saves.save(1)
    saves.close()
    saves = saves_of("model", "more")
    for parts, words in (
        (
            None,
            r"\['model', 'averages'\], got \['model', 'more'\]; load\(parts=\['model'\]\) loads",
        ),
        (["more"], r"parts must be \['model', 'averages'\], got \['more'\]"),
        (["averages"], r"parts must be some of \['model', 'more'\], got \['averages'\]"),
        ("model", "parts must be some of .* got 'model'"),
    ):
        with pytest.raises(ValueError, match=words):
            saves.load(parts=parts)
    assert saves.load(parts=["model"]) == 1
    saves.close()


def of_later_release(folder: Path, step: int) -> None:
    """As if a later release had written it, in a format of its own."""
    path = folder / f"step-{step:09d}/manifest.json"
    content = {**json.loads(path.read_text()), "format": 3, "release": "7.8"}
    del content["sha256"]
    path.write_text(json.dumps({**content, "sha256": files.digest_of(content)}))


def test_a_checkpoint_of_a_later_release_stops_the_job_and_stays(tmp_path: Path) -> None:
    saved(tmp_path, 1, 2)
    of_later_release(tmp_path, 2)
    words = r"step 2, rank 0: .* must be of format 2, .* got 3: install localsgd 7.8 or later"
    for step in (None, 2):
        with pytest.raises(CheckpointError, match=words):
            loaded(tmp_path, step)
    saving = Saving(tmp_path, keep=1)
    assert saving.load(1) == 1.0
    saving.save(2, 3)
    saving.saves.close()
    assert names(tmp_path) == ["2.set-aside", "3"]
    of_later_release(tmp_path, 3)
    saved(tmp_path, 4, 5, keep=1)
    assert names(tmp_path) == ["2.set-aside", "3", "5"]


def test_a_checkpoint_that_others_may_not_read_is_not_passed_over(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """As those of a colleague whose umask is 077. Root may read all, so that this is played."""
    saved(tmp_path, 1, 2)
    read = rank_files.read

    def refused(path: Path, *arguments: Any) -> Any:
        if "step-000000002" in str(path):
            raise PermissionError(13, "Permission denied", str(path))
        return read(path, *arguments)

    monkeypatch.setattr(newest, "read", refused)
    with pytest.raises(CheckpointError, match="cannot be read here: step 2, rank 0: .*denied"):
        loaded(tmp_path)
    assert loaded(tmp_path, 1) == 1.0


def test_a_step_that_is_not_there_is_an_error_that_says_what_is(tmp_path: Path) -> None:
    saved(tmp_path, 1, 2, 3, keep=3)
    saved(tmp_path, 2)
    with pytest.raises(
        CheckpointError, match=r"step 3 in .* \[2, 1\] and, .*'step-000000003.set-a"
    ):
        loaded(tmp_path, 3)


@pytest.mark.long
def test_more_than_100_megabytes_beside_arrays_are_refused_when_they_are_saved(
    tmp_path: Path,
) -> None:
    """safetensors before 0.7 wrote them, and could not read them."""
    saves = Checkpoints(tmp_path, {"loop": {"text": "x" * 101_000_000}}, solo(), when=every(1))
    saves.save(1)
    with pytest.raises(CheckpointError, match="header too large: long lists must be arrays"):
        saves.wait()
    saves.close()


def test_a_reader_finds_what_is_there_when_what_it_had_found_is_removed(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A training that keeps one checkpoint writes the next meanwhile."""
    training, reader = Saving(tmp_path, keep=1), Saving(tmp_path)
    training.save(1)
    read, steps = newest._read, iter([2, 3])

    def slowly(*arguments: Any) -> newest.Found:
        for step in steps:
            training.save(step)
            break
        return read(*arguments)

    monkeypatch.setattr(newest, "_read", slowly)
    assert reader.load() == 3.0
    reader.saves.close()
    training.saves.close()


def test_renamed_checkpoints_are_pointed_out(tmp_path: Path) -> None:
    saved(tmp_path, 1, 2)
    for path in list(tmp_path.glob("step-*")):
        path.rename(f"{path}-old")
    with pytest.warns(
        UserWarning, match="these look like checkpoints: step-000000001-old, step-000000002"
    ):
        assert loaded(tmp_path) is None


def test_one_checkpoint_is_no_folder_of_checkpoints(tmp_path: Path) -> None:
    saved(tmp_path, 1)
    with pytest.raises(
        CheckpointError, match=f"must be the parent folder, {tmp_path}, got a single"
    ):
        Saving(tmp_path / "step-000000001")


def test_copies_of_a_folder_load_whatever_else_is_in_them(tmp_path: Path) -> None:
    """Copied to another place, with what desktops and editors leave."""
    saved(tmp_path / "saves", 1, 2)
    shutil.copytree(tmp_path / "saves", tmp_path / "copy")
    for folder in (tmp_path / "copy", tmp_path / "copy/step-000000002"):
        (folder / ".DS_Store").touch()
        (folder / "notes.txt").touch()
    path = tmp_path / "copy/step-000000002/manifest.json"
    path.write_bytes(b"\xef\xbb\xbf" + path.read_bytes().replace(b"\n", b"\r\n"))
    assert loaded(tmp_path / "copy") == 2.0
    damage(tmp_path / "copy", 2)
    with pytest.raises(CheckpointError, match="no checkpoint is complete: step 2"):
        loaded(tmp_path / "copy", 2)
