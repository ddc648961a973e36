"""What a program logs is in the file, whatever it logs, and whatever happens to the file."""

from __future__ import annotations

import json
import os
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from localsgd import Arena, LocalSGD, Telemetry, optim, solo
from localsgd.operations.telemetry import read_runs
from localsgd.operations.telemetry.curves import curves_of
from localsgd.operations.telemetry.summary import steps_of


@contextmanager
def trained(folder: Path, steps: int = 0) -> Iterator[tuple[LocalSGD, Telemetry]]:
    """A training that has taken some steps before it is observed."""
    training = LocalSGD(optim.SGD(Arena({"x": np.zeros(1)}, solo()), lr=1.0), 100)
    for _ in range(steps):
        training.step()
    with Telemetry(folder, training) as telemetry:
        yield training, telemetry


def logged(folder: Path) -> list[dict[str, Any]]:
    found = map(json.loads, (folder / "rank-0.jsonl").read_text().splitlines())
    own = {"kind", "step", "at_s", "sent", "host_bytes", "waited_s", "comm_calls"}
    return [
        {key: value for key, value in line.items() if key not in own}
        for line in found
        if line["kind"] == "step"
    ]


def test_numbers_and_arrays_of_numpy_are_logged_at_any_depth(tmp_path: Path) -> None:
    with trained(tmp_path) as (_, telemetry):
        telemetry.log(loss=np.full((1, 1), 0.5, np.float32), samples=np.int64(3), best=np.True_)
        telemetry.log(norms={"w": [1, float("nan")]}, sizes=np.arange(4).reshape(2, 2))
        with pytest.raises(TypeError, match="must be numbers, text, arrays, .* got PosixPath"):
            telemetry.log(folder=tmp_path)
    assert logged(tmp_path) == [
        {"loss": 0.5, "samples": 3, "best": True},
        {"norms": {"w": [1, None]}, "sizes": [[0, 1], [2, 3]]},
    ]


def test_a_value_of_none_is_not_taken_for_nan(tmp_path: Path) -> None:
    with trained(tmp_path) as (_, telemetry):
        telemetry.log(loss=float("inf"), val_loss=None)
    assert logged(tmp_path) == [{"loss": None}]


def test_names_of_telemetrys_own_fields_are_refused(tmp_path: Path) -> None:
    with (
        trained(tmp_path) as (_, telemetry),
        pytest.raises(ValueError, match=r"names must not be \[.*\], got 'kind'"),
    ):
        telemetry.log(kind="validation", loss=1.0)


def test_what_is_logged_after_the_end_is_warned_of(tmp_path: Path) -> None:
    with trained(tmp_path) as (_, telemetry):
        pass
    with pytest.warns(UserWarning, match=r"nothing is logged after close\(\)"):
        telemetry.log(accuracy=0.9)


def test_a_job_that_resumes_replaces_the_losses_from_its_first_step_on(tmp_path: Path) -> None:
    """Of steps 1 to 6, the second job goes on from 3, and logs 4 and 5."""
    for before, steps, loss in ((0, 6, 1.0), (3, 2, 2.0)):
        with trained(tmp_path, before) as (training, telemetry):
            for _ in range(steps):
                training.step()
                telemetry.log(loss=loss)
    (run,) = read_runs(str(tmp_path))
    found = [(point.step, point.value) for point in curves_of(run)["loss"]]
    assert found == [(1, 1.0), (2, 1.0), (3, 1.0), (4, 2.0), (5, 2.0)]
    assert steps_of(run) == 5


def test_a_job_that_resumes_removes_a_line_that_was_cut_off(tmp_path: Path) -> None:
    path = tmp_path / "rank-0.jsonl"
    for _ in range(2):
        with trained(tmp_path) as (_, telemetry):
            telemetry.log(loss=1.0)
        os.truncate(path, path.stat().st_size - 9)
    (run,) = read_runs(tmp_path)
    assert len(run.jobs) == len(run.steps) == 2


def test_two_trainings_do_not_mix_their_lines_in_one_file(tmp_path: Path) -> None:
    """As of a generator and a discriminator: the first is told that it needs another folder."""
    with trained(tmp_path) as (training, first):
        first.log(loss=1.0)
        with pytest.warns(UserWarning, match="without telemetry in .*: a later training of this"):
            second = Telemetry(tmp_path, training)
        second.log(loss=2.0)
        first.log(loss=3.0)
        second.close()
    assert logged(tmp_path) == [{"loss": 1.0}, {"loss": 2.0}]


def test_training_continues_when_the_disk_is_full(tmp_path: Path) -> None:
    with trained(tmp_path) as (training, telemetry):
        recorder = telemetry._recorder
        assert recorder is not None
        full = os.open("/dev/full", os.O_WRONLY)
        os.dup2(full, recorder._file)
        os.close(full)
        telemetry.log(loss=1.0)
        with pytest.warns(UserWarning, match=r"without telemetry in .*rank-0\.jsonl: .* No space"):
            recorder.flush()
        training.step()
        telemetry.log(loss=1.0)
    assert training.averager.step == 1 and logged(tmp_path) == []
