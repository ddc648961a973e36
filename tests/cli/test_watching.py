"""``localsgd run --timeline`` and ``localsgd report``."""

from __future__ import annotations

import json
import re
from pathlib import Path
from typing import Any

import pytest

from cli.jobs import invoke, run
from localsgd.cli.messages import LaunchError
from localsgd.cli.monitoring import watched
from localsgd.operations.telemetry import Run, read_runs

# Two averagers with rounds, and one without, of which each rank owns a fragment.
PROGRAM = """
import numpy as np
from localsgd import Arena, DecoupledDiLoCo, LocalSGD, Quorum, optim, world

comm = world()
for period in (2, 3):
    arena = Arena({"x": np.zeros(10)}, comm)
    training = LocalSGD(optim.SGD(arena, lr=1.0), period)
    for step in range(6):
        training.step()
    training.flush()
arena = Arena({"v": np.zeros(10), "w": np.zeros(10)}, comm)
training = DecoupledDiLoCo(optim.SGD(arena, lr=1.0), 2, 2, quorum=Quorum(1), staleness=10**6)
for step in range(4 + comm.rank):
    training.step()
training.flush()
"""


@pytest.fixture(scope="module")
def folder(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Where a program without a line of telemetry has run, with both options."""
    folder = tmp_path_factory.mktemp("job")
    (folder / "train.py").write_text(PROGRAM)
    options = ["--telemetry", str(folder / "runs"), "--timeline", str(folder / "run.json")]
    ran = run("run", "-n", "2", "--layout", "1+1", *options, str(folder / "train.py"))
    assert ran.returncode == 0, ran.stderr
    return folder


@pytest.fixture(scope="module")
def runs(folder: Path) -> list[Run]:
    return read_runs(folder / "runs")


@pytest.fixture(scope="module")
def events(folder: Path) -> list[dict[str, Any]]:
    return list(json.loads((folder / "run.json").read_text())["traceEvents"])


@pytest.mark.long
def test_a_program_without_a_line_of_it_is_watched(
    runs: list[Run], events: list[dict[str, Any]]
) -> None:
    """Two averagers, with rounds after steps 2, 4, 6 and 3, 6, and a flush each."""
    assert [run.name for run in runs] == ["runs/1", "runs/2", "runs/3"]
    for found, steps in zip(runs[:2], ([2, 4, 6, 6], [3, 6, 6]), strict=True):
        assert {rank: host for rank, (host, _) in found.hosts.items()} == {0: 0, 1: 1}
        for rank in range(2):
            assert [line.step for line in found.rounds if line.rank == rank] == steps
    named = [event["name"] for event in events if re.match("(round|flush) of", event["name"])]
    assert len(named) == sum(len(found.rounds) for found in runs) > 2 * (4 + 3)


@pytest.mark.long
def test_decoupled_workers_are_watched_from_their_beginning(
    runs: list[Run], events: list[dict[str, Any]]
) -> None:
    """Each owner merges its fragment once in the flush at least."""
    decoupled = runs[2]
    in_flush = {(line.rank, line.fragment) for line in decoupled.merges if line.in_flush}
    assert in_flush == {(0, 0), (1, 1)}
    assert all(0 < line.end_s - line.begin_s < 60 for line in decoupled.rounds)
    lanes = {it["tid"]: it["args"]["name"] for it in events if it["name"] == "thread_name"}
    merging = {lanes[event["tid"]] for event in events if event.get("cat") == "merge"}
    assert merging == {"rank 0 merges", "rank 1 merges"}


def test_a_timeline_has_only_the_runs_of_its_job(tmp_path: Path) -> None:
    """Though the folder of ``--telemetry`` has those of earlier jobs, too."""

    def write(number: int) -> None:
        place = tmp_path / "runs" / str(number)
        place.mkdir(parents=True)
        begin = {"kind": "run", "rank": number, "size": 9, "averager": "a", "host": 0, "name": "h"}
        times = dict.fromkeys(("offset_s", "origin_s", "origin_unix_s", "begin_s"), 0.0)
        (place / f"rank-{number}.jsonl").write_text(json.dumps({**begin, **times}) + "\n")

    write(1)
    with watched(tmp_path / "runs", tmp_path / "run.json"):
        write(2)
    events = json.loads((tmp_path / "run.json").read_text())["traceEvents"]
    assert {event["tid"] for event in events} == {2}


def test_what_is_missing_is_said(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    with watched(None, tmp_path / "run.json"):
        pass
    said = capsys.readouterr().err
    assert re.search(r"no timeline was written: .* must have files rank-\*\.jsonl", said)
    assert not (tmp_path / "run.json").exists()
    # A folder that takes no files, even from root.
    with pytest.raises(LaunchError, match="--timeline /proc/run.json cannot be written"):
        watched(None, Path("/proc/run.json")).__enter__()
    code, said = invoke("report", tmp_path / "nothing")
    assert code == 1
    assert "nothing must have files rank-*.jsonl, got none" in said
