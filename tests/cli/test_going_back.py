"""A job that has gone back to an earlier checkpoint is started again from where it then came to."""

from __future__ import annotations

import json
from pathlib import Path
from urllib.parse import unquote

import pytest

from localsgd.cli.attempt import Ended
from localsgd.cli.hosts import Placement
from localsgd.cli.output import JobOutput
from localsgd.cli.restarts import Restarts
from localsgd.operations.progress import Runs


def saved_in(notes: Path, *said: str) -> int:
    output = JobOutput(notes)
    output.started()
    for text in said:
        output.remember(text.encode())
    output.close(with_messages=False)
    return output.saved


def test_what_was_saved_last_counts_not_the_highest_step(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    saved = [
        saved_in(tmp_path, "localsgd: saved step 90\nlocalsgd: saved step 1", "00\n", "loss 0.1\n"),
        saved_in(tmp_path, "localsgd: saved step 100\nlocalsgd: saved step 85\n", "loss 0.2\n"),
        saved_in(tmp_path, "localsgd: saved step 95\n"),
    ]
    assert saved == [100, 85, 95]
    restarts = Restarts(9)
    for step in saved:
        assert restarts.after(Ended(1, saved=step), 0.0, lambda: Placement(2), lambda _: True)
        assert f"1 of 9, from step {step}" in capsys.readouterr().err


def test_the_same_step_in_the_next_folder_of_a_sweep_is_progress() -> None:
    restarts = Restarts(1)
    for folder, is_restarted in (("/a", True), ("/b", True), ("/b", False)):
        restarts.runs.note("saved", 20, folder)
        placement = restarts.after(Ended(1, saved=20), 0.0, lambda: Placement(2), lambda _: True)
        assert (placement is not None) == is_restarted


def test_a_report_counts_once_however_its_line_is_cut(tmp_path: Path) -> None:
    runs = Runs()
    output = JobOutput(tmp_path, runs)
    output.started()
    for piece in ("localsgd: began at step 1 in /a\nlocalsgd: saved step 4 in /", "a\n", "loss\n"):
        output.remember(piece.encode())
    output.close(with_messages=False)
    assert json.loads(unquote(runs.encoded())) == {"/a": [1, 4, False]}
