"""Which checkpoint is the newest, which are kept, and which are set aside."""

from __future__ import annotations

import gc
import os
import shutil
import sys
import weakref
from pathlib import Path

import numpy as np
import pytest

from checkpoint.saving import Saving, damage, loaded, names, saved
from localsgd import (
    Arena,
    CheckpointError,
    Checkpoints,
    Communicator,
    RankFailure,
    every,
    optim,
    run_threads,
    solo,
)
from localsgd.operations.checkpoint.files import Manifest
from localsgd.operations.checkpoint.folder import CheckpointFolder
from support.watchdog import run_program


def test_a_run_that_goes_back_is_the_one_that_is_resumed(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    saved(tmp_path, 1, 2, 3, keep=3)
    back = Saving(tmp_path, keep=3)
    assert back.load(1) == 1.0
    back.save(2, run=1)
    back.saves.close()
    assert loaded(tmp_path) == 2.01
    assert names(tmp_path) == ["1", "2", "2.set-aside", "3.set-aside"]
    [line] = capsys.readouterr().err.splitlines()
    assert line.startswith(f"localsgd: set aside the checkpoints of step 2, 3 in {tmp_path}, from")


def test_a_run_that_starts_anew_is_the_one_that_is_resumed(tmp_path: Path) -> None:
    saved(tmp_path, 10, 20)
    saved(tmp_path, 1, 2, 3, run=1)
    assert loaded(tmp_path) == 3.01
    assert names(tmp_path) == ["2", "3", "10.set-aside", "20.set-aside"]


def test_a_run_may_go_back_while_it_runs(tmp_path: Path) -> None:
    """By loading, or by means of its own."""
    saving = Saving(tmp_path, keep=3)
    saving.save(1, 2, 3)
    saving.load(2)
    saving.save(4, run=1)
    assert names(tmp_path) == [".lock", "1", "2", "3.set-aside", "4"]
    saving.save(2, run=2)
    assert saving.load() == 2.02
    saving.saves.close()


WEIGHTS = np.zeros(1)


def save_once(folder: Path, step: int, comm: Communicator | None = None) -> None:
    """With a new ``Checkpoints`` of the same array, and a new object among its parts."""
    parts = {"value": {"x": WEIGHTS}, "random": np.random.default_rng(step)}
    with Checkpoints(folder, parts, comm or solo(), when=every(1)) as saves:
        saves.save(step)


def load_once(folder: Path, step: int | None = None, **how: list[str]) -> int | None:
    parts = {"value": {"x": WEIGHTS}, "random": np.random.default_rng()}
    with Checkpoints(folder, parts, solo(), when=every(1)) as saves:
        return saves.load(step, **how)


@pytest.mark.parametrize("disks", ["a", "aa", "aab"])
def test_objects_that_are_made_for_each_save_delete_old_checkpoints(
    tmp_path: Path, disks: str
) -> None:
    def body(comm: Communicator) -> None:
        for step in (1, 2, 3, 4):
            save_once(tmp_path / disks[comm.rank], step, comm)

    run_threads(len(disks), body, hosts="2+1" if "b" in disks else None)
    assert names(tmp_path / disks[0]) == names(tmp_path / disks[-1]) == ["3", "4"]


def test_objects_that_are_made_for_each_save_fall_back_to_each_other(tmp_path: Path) -> None:
    for step in (1, 2, 3, 3):
        save_once(tmp_path, step)
    damage(tmp_path, 3)
    with pytest.warns(UserWarning, match="skipped a checkpoint:  step 3"):
        assert load_once(tmp_path) == 2


def test_objects_that_are_made_for_each_save_continue_what_another_has_loaded(
    tmp_path: Path,
) -> None:
    """Unless it has loaded only some parts, as for an evaluation."""
    for step in (1, 2):
        save_once(tmp_path, step)
    load_once(tmp_path, 1, parts=["value"])
    save_once(tmp_path, 3)
    assert names(tmp_path) == ["2", "3"]
    load_once(tmp_path, 2)
    for step in (4, 5):
        save_once(tmp_path, step)
    assert names(tmp_path) == ["3.set-aside", "4", "5"]


def test_a_second_training_of_a_process_is_another_run_if_it_saves_an_earlier_step(
    tmp_path: Path,
) -> None:
    for step in (10, 20, 15, 30, 45):
        save_once(tmp_path, step)
    assert names(tmp_path) == ["10", "20.set-aside", "30", "45"]


@pytest.mark.parametrize("shared", ["nothing", "settings", "params"])
def test_a_second_training_of_a_process_deletes_only_its_own(tmp_path: Path, shared: str) -> None:
    def body(comm: Communicator) -> None:
        settings = {"class weights": np.ones(2)}
        params = Arena({"w": np.ones(2)}, comm)
        for steps in ((1, 2), (10, 20, 30)):
            if shared != "params":
                params = Arena({"w": np.ones(2)}, comm)
            parts = {"params": params, "optimizer": optim.SGD(params, lr=0.1)}
            for step in steps:
                other = settings if shared == "settings" else {"losses": np.ones(step)}
                with Checkpoints(tmp_path, {**parts, "other": other}, comm, when=every(1)) as saves:
                    saves.save(step)

    run_threads(2, body)
    assert names(tmp_path) == ["1", "2", "20", "30"]


def test_a_training_that_starts_over_with_the_same_objects_is_another_run(tmp_path: Path) -> None:
    for period in (2, 10):
        with Checkpoints(tmp_path, {"value": {"x": WEIGHTS}}, solo(), when=every(period)) as saves:
            for step in range(1, 3 * period + 1):
                saves.after(step)
    assert names(tmp_path) == ["4", "6", "20", "30"]


def save_weights(folder: Path, weights: object, step: int) -> None:
    with Checkpoints(folder, {"weights": weights}, solo(), when=every(1)) as saves:
        saves.save(step)


@pytest.mark.parametrize("is_nested", [False, True])
def test_a_dict_whose_arrays_are_replaced_is_one_training(tmp_path: Path, is_nested: bool) -> None:
    for steps in ((1, 2, 3), (10, 20, 30)):
        weights = {}
        for step in steps:
            values = np.full(2, step)
            weights["layer"] = {"w": values} if is_nested else values
            save_weights(tmp_path, weights, step)
            gc.collect(0)
        last = weakref.ref(values)
        del weights, values
        gc.collect()
        gc.collect(0)
        assert last() is None
    assert names(tmp_path) == ["2", "3", "20", "30"]


def test_a_training_with_new_objects_for_each_save_falls_back_only_if_it_names_the_step(
    tmp_path: Path,
) -> None:
    for step in (10, 20, 30, 40):
        save_weights(tmp_path, {"w": np.full(2, step)}, step)
    damage(tmp_path, 30, 40)
    weights = {"w": np.full(2, 0)}
    with Checkpoints(tmp_path, {"weights": weights}, solo(), when=every(1)) as saves:
        with pytest.raises(CheckpointError, match=r"if that was this training, .* load\(30\)"):
            saves.load()
        assert not weights["w"].any()
        assert saves.load(20) == 20
    assert weights["w"].tolist() == [20, 20]


def test_nothing_is_deleted_if_the_training_cannot_be_told(tmp_path: Path) -> None:
    for step in (1, 2, 3):
        with Checkpoints(tmp_path, {"value": {"x": 1}}, solo(), when=every(1)) as saves:
            saves.save(step)
    assert names(tmp_path) == ["1", "2", "3"]


def test_an_object_stays_with_its_run_while_another_loads(tmp_path: Path) -> None:
    saving = Saving(tmp_path)
    saving.save(1, 2)
    assert loaded(tmp_path, 1) == 1.0
    saving.save(3)
    saving.saves.close()
    assert names(tmp_path) == ["2", "3"]


def test_a_run_neither_deletes_nor_falls_back_to_another_run(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    saved(tmp_path, 1, 2)
    saved(tmp_path, 10, 20, 30, run=1)
    assert names(tmp_path) == ["1", "2", "20", "30"]
    assert caplog.text.count("keep=2 does not delete") == 1
    damage(tmp_path, 20, 30)
    with pytest.raises(CheckpointError, match="no checkpoint is complete"):
        loaded(tmp_path)
    assert loaded(tmp_path, 2) == 2.0


def test_a_step_that_is_set_aside_twice_is_kept_twice(tmp_path: Path) -> None:
    for run in range(3):
        saved(tmp_path, 5, run=run)
    assert names(tmp_path) == ["5", "5.set-aside", "5.set-aside-1"]


def test_damaged_checkpoints_do_not_count(tmp_path: Path) -> None:
    saved(tmp_path, 10, 20, 30, keep=3)
    damage(tmp_path, 20, 30)
    saving = Saving(tmp_path)
    with pytest.warns(UserWarning, match="skipped a checkpoint:  step"):
        assert saving.load() == 10.0
    saving.save(11)
    assert names(tmp_path) == [".lock", "10", "11", "20.set-aside", "30.set-aside"]
    saving.saves.close()
    assert loaded(tmp_path) == 11.0


@pytest.mark.parametrize("kind", ["renamed", "empty", "a file", "a link", "a link to nothing"])
def test_whatever_has_the_name_of_a_later_step_removes_no_checkpoint(
    tmp_path: Path, kind: str
) -> None:
    saved(tmp_path / "saves", 10, 20)
    later = tmp_path / "saves/step-000000099"
    if kind == "renamed":
        (tmp_path / "saves/step-000000020").rename(later)
    elif kind == "empty":
        later.mkdir()
    elif kind == "a file":
        later.write_text("")
    else:
        (tmp_path / "elsewhere").mkdir(exist_ok=kind == "a link")
        later.symlink_to(tmp_path / ("elsewhere" if kind == "a link" else "nowhere"))
    saving = Saving(tmp_path / "saves")
    with pytest.warns(UserWarning, match="skipped a checkpoint:  step 99"):
        newest = saving.load()
    assert newest == (10.0 if kind == "renamed" else 20.0)
    saving.save(30, 40)
    saving.saves.close()
    assert names(tmp_path / "saves") == ["30", "40", "99.set-aside"]


def test_a_checkpoint_may_be_moved_to_another_disk_and_linked(tmp_path: Path) -> None:
    """The link ages out like any other, and what it leads to stays."""
    folder, disk = tmp_path / "saves", tmp_path / "disk"
    saved(folder, 1, 2)
    (folder / "step-000000002").rename(disk)
    (folder / "step-000000002").symlink_to(disk)
    saving = Saving(folder)
    assert saving.load() == 2.0
    saving.save(2, run=1)
    saving.save(3, 4, 5)
    saving.saves.close()
    assert names(folder) == ["4", "5"] and (disk / "manifest.json").exists()


def test_checkpoints_may_be_removed_while_training_goes_on(tmp_path: Path) -> None:
    saving = Saving(tmp_path / "saves")
    saving.save(1, 2)
    shutil.rmtree(tmp_path / "saves/step-000000002")
    saving.save(3)
    shutil.rmtree(tmp_path / "saves")
    saving.save(4)
    saving.saves.close()
    assert names(tmp_path / "saves") == ["4"]


def test_what_was_set_aside_can_be_renamed_and_resumed(tmp_path: Path) -> None:
    saved(tmp_path, 10, 20)
    saved(tmp_path, 1)
    (tmp_path / "step-000000020.set-aside").rename(tmp_path / "step-000000020")
    assert loaded(tmp_path) == 20.0


def test_the_folder_is_the_one_that_the_path_meant_at_the_start(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Wherever the program goes, and wherever a link leads later."""
    monkeypatch.chdir(tmp_path)
    for name in ("one", "two", "elsewhere"):
        Path(name).mkdir()
    Path("latest").symlink_to("one")
    relative, linked = Saving("saves"), Saving("latest")
    os.chdir("elsewhere")
    (tmp_path / "latest").unlink()
    (tmp_path / "latest").symlink_to("two")
    relative.save(1, 2)
    linked.save(1, 2)
    assert relative.load() == linked.load() == 2.0
    relative.saves.close()
    linked.saves.close()
    assert names(tmp_path / "saves") == names(tmp_path / "one") == ["1", "2"]


def test_ranks_of_a_host_with_different_folders_are_told_at_once(tmp_path: Path) -> None:
    """As where each names its own by the time of its start."""

    def body(comm: Communicator) -> None:
        with pytest.raises(
            CheckpointError, match="must be the same on every rank, got .*0 on rank"
        ):
            Saving(tmp_path / str(comm.rank), comm)

    run_threads(2, body)


def test_a_url_is_no_folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """It became one of this machine, ``./s3:/bucket``, which is lost with it."""
    monkeypatch.chdir(tmp_path)
    with pytest.raises(ValueError, match="must be in a file system, got the URL s3://bucket"):
        Saving("s3://bucket/run")


def test_what_cannot_be_removed_yet_is_left_for_another_time(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """As what another process has open on NFS; and nothing fails when a checkpoint ages out."""
    for name in (".gone-step-000000001", ".unfinished-step-000000004"):
        (tmp_path / name / "busy").mkdir(parents=True)
    rmdir = os.rmdir

    def busy(path: str, **how: int) -> None:
        if str(path).endswith("busy"):
            raise OSError(16, "Device or resource busy", path)
        rmdir(path, **how)

    with monkeypatch.context() as patched:
        patched.setattr(os, "rmdir", busy)
        saving = Saving(tmp_path, keep=1)
        saving.save(1)
        (tmp_path / "step-000000001/busy").mkdir()
        saving.save(2, 4)
        saving.saves.close()
    assert loaded(tmp_path) == 4.0
    assert len([name for name in names(tmp_path) if name.startswith(".gone")]) == 2
    saved(tmp_path, 5, keep=1)
    assert names(tmp_path) == ["4", "5"]


def test_files_have_the_permissions_of_the_umask(tmp_path: Path) -> None:
    before = os.umask(0o002)
    try:
        saved(tmp_path / "saves", 1)
        held = Saving(tmp_path / "saves")
        held.save(2)
    finally:
        os.umask(before)
    for path in (tmp_path / "saves").rglob("*"):
        assert path.stat().st_mode & 0o777 == (0o775 if path.is_dir() else 0o664), path
    held.saves.close()


@pytest.mark.parametrize(
    ("operations", "seed"),
    [(30, 0), *(pytest.param(500, seed, marks=pytest.mark.long) for seed in (1, 2))],
)
def test_nothing_is_lost_whatever_happens_in_whatever_order(operations: int, seed: int) -> None:
    script = Path(__file__).with_name("random_order.py")
    ended = run_program(
        [sys.executable, script, "--operations", str(operations), "--seed", str(seed)]
    )
    assert '"lost": 0' in ended.stdout, ended.stderr


def test_a_rank_that_loses_another_leaves_the_files_to_rank_0(tmp_path: Path) -> None:
    """Rank 0 may have heard from all, and be renaming the folder."""

    class Rank1:
        rank, calls = 1, 0

        def collect(self, value):
            self.calls += 1
            if self.calls == 3:
                raise RankFailure("rank 2 has died", [2])
            return [value] * 3

    with pytest.raises(RankFailure):
        CheckpointFolder(tmp_path).write(Rank1(), Manifest(1, "3", (), None, ()), {}, {}, None, 1)
    assert [path.name for path in tmp_path.glob(".unfinished-*/*")] == ["rank-00001.safetensors"]
