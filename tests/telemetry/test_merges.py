"""What is written and reported of merges for which nobody waits."""

from __future__ import annotations

import io
import json
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from rich.console import Console
from rich.progress import Progress as Bar
from rich.progress import TextColumn

from localsgd import (
    Arena,
    Communicator,
    DecoupledDiLoCo,
    Quorum,
    Telemetry,
    every,
    optim,
    run_threads,
    solo,
)
from localsgd.operations.telemetry import Run, read_runs, timeline
from localsgd.operations.telemetry.comparison import Options, compare
from localsgd.operations.telemetry.live import Progress
from localsgd.operations.telemetry.pictures import figures
from localsgd.operations.telemetry.report import page
from localsgd.operations.telemetry.summary import merges_of, share_below, stragglers
from localsgd.simulate import simulate


def decoupled(comm: Communicator, **options: Any) -> DecoupledDiLoCo:
    arena = Arena({"w": np.ones(4)}, comm)
    return DecoupledDiLoCo(optim.SGD(arena, lr=0.1), 4, 1, quorum=Quorum(comm.size), **options)


def lines_of(folder: Path, rank: int) -> list[dict[str, Any]]:
    return [json.loads(line) for line in (folder / f"rank-{rank}.jsonl").read_text().splitlines()]


def watched(comm: Communicator, folder: Path, **options: Path) -> None:
    training = decoupled(comm, **options)
    with Telemetry(folder, training, progress=False):
        for _ in range(12):
            training.record_samples(8)
            training.step()
        training.flush()


@pytest.fixture(scope="module")
def in_virtual_time(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Rank 0 takes 12 steps of 1 s, and rank 1 of 2 s: it offers a copy after 4 s, rank 1 after 8.

    Rank 0 takes the merge over after step 9, and rank 1 after step 5.
    """
    folder = tmp_path_factory.mktemp("run")
    simulate(
        lambda comm: watched(comm, folder / "telemetry", log=folder / "log"),
        workers=2,
        hosts="2",
        network="host=50GB/s,1us",
        step_time_s=1.0,
        speeds=[1.0, 0.5],
    )
    return folder


def test_lines_of_merges_and_takes_by_hand(in_virtual_time: Path) -> None:
    """The owner looks every 50 ms at least; rank 1 is at 8 s, and goes on to 24 s.

    Its next copy is after step 8, at 16 s, and rank 0's after step 12, at 12 s: merge 2 is taken
    over by rank 1 alone, in step 9, since rank 0 is in its flush, which is merge 3.
    """
    folder = in_virtual_time / "telemetry"
    lines = lines_of(folder, 0)
    merges = [line for line in lines if line["kind"].startswith("merge")]
    begin_s = lines[0]["begin_s"]
    assert [line["kind"] for line in merges] == ["merge", "merge", "merge in flush"]
    first = merges[0]
    assert (first["fragment"], first["round"]) == (0, 1)
    assert [
        (one["rank"], one["step"], one["tokens"], one["steps"], one["weight"])
        for one in first["who"]
    ] == [(0, 4, 32, 4, 0.5), (1, 4, 32, 4, 0.5)]
    assert first["at_s"] - begin_s == pytest.approx(8.0, abs=0.06)
    assert first["quorum_s"] == pytest.approx(4.0, abs=0.06)
    assert first["grace_s"] == 0.0
    takes = [[line for line in lines_of(folder, r) if line["kind"] == "take"] for r in range(2)]
    shown = ("round", "step", "how", "copies", "age", "since")
    assert [[line[key] for key in shown] for line in takes[0]] == [[1, 9, "merged", 2, 5, 9]]
    assert [[line[key] for key in shown] for line in takes[1]] == [
        [1, 5, "merged", 2, 1, 5],
        [2, 9, "merged", 2, 1, 4],
    ]
    assert takes[0][0]["at_s"] - begin_s == pytest.approx(9.0, abs=1e-3)
    # Training stands still for no more than it takes to look.
    rounds = [line for line in lines if line["kind"] == "round"]
    assert [line["step"] for line in rounds] == [9]
    assert rounds[0]["end_s"] - rounds[0]["begin_s"] == 0.0


def run_by_hand(folder: Path) -> Run:
    """Two ranks; the owner, rank 1, has merged 2 and 1 copies, and all in a flush."""

    def who(tokens: dict[int, int], **left_out: str) -> list[dict[str, Any]]:
        total = sum(tokens.values())
        one = {"step": 4, "steps": 4}
        found = [{"rank": r, **one, "tokens": n, "weight": n / total} for r, n in tokens.items()]
        out = {"rank": 0, **one, "tokens": 5, "weight": 0.0}
        return [*found, *([{**out, "left_out": why} for why in left_out.values()])]

    def merge(number: int, at_s: float, of: list[dict[str, Any]], kind: str = "merge") -> Any:
        times = {"at_s": at_s, "took_s": 0.5, "quorum_s": 0.2 * number, "grace_s": 0.1}
        return {"kind": kind, "fragment": 0, "round": number, "who": of, **times}

    def take(number: int, step: int, at_s: float, how: str, age: int) -> dict[str, Any]:
        said = {"round": number, "step": step, "at_s": at_s, "how": how}
        return {"kind": "take", "fragment": 0, **said, "copies": 2, "age": age, "since": 4}

    def held(kind: str, step: int, at_s: float) -> dict[str, Any]:
        names = ("comm_s", "waited_s", "sent", "received", "host_read", "host_written")
        place = {"kind": kind, "step": step, "workers": 2, "begin_s": at_s, "end_s": at_s}
        return {**place, **dict.fromkeys(names, 0)}

    lines = [
        [
            take(1, 6, 14.0, "merged", 2),
            held("round", 6, 14.0),
            take(2, 11, 19.0, "late", 7),
            held("round", 11, 19.0),
            held("flush", 12, 21.0),
        ],
        [
            merge(1, 13.0, who({0: 30, 1: 10})),
            take(1, 5, 13.5, "merged", 1),
            held("round", 5, 13.5),
            merge(2, 18.0, who({1: 20}, why="its parameters are not finite")),
            held("flush", 12, 20.0),
            merge(3, 22.0, who({0: 10, 1: 10}), "merge in flush"),
        ],
    ]
    folder.mkdir()
    for rank, entries in enumerate(lines):
        clock = {"begin_s": 10.0, "offset_s": 0.0, "origin_s": 10.0, "origin_unix_s": 110.0}
        place = {"rank": rank, "size": 2, "host": 0, "name": "n0", "averager": "decoupled"}
        text = [json.dumps(line) + "\n" for line in ({"kind": "run", **place, **clock}, *entries)]
        (folder / f"rank-{rank}.jsonl").write_text("".join(text))
    (run,) = read_runs(folder)
    return run


def test_a_summary_by_hand(tmp_path: Path) -> None:
    """Two merges but for the flush, of 2 copies and 1; quorums took 0.2 s and 0.4 s.

    Of three takes one was late. Tokens: 30 + 10 of rank 0, and 10 + 20 + 10 of rank 1.
    """
    run = run_by_hand(tmp_path / "a")
    found = merges_of(run)
    assert found is not None
    assert (found.count, found.copies, found.left_out) == (2, {2: 1, 1: 1}, 1)
    assert found.quorum_s == pytest.approx(0.3) and found.grace_s == pytest.approx(0.1)
    assert found.ages == {0: [2, 7], 1: [1]} and found.all_ages == [1, 2, 7]
    assert found.tokens == {0: 40, 1: 40}
    assert found.late == pytest.approx(1 / 3)
    assert run.takes[0].at_s == 114.0
    # Nobody is waited for but in flushes: there rank 0 came 1 s later.
    assert {rank: (late.times, late.seconds) for rank, late in stragglers(run).items()} == {
        0: (1, 1.0),
        1: (0, 0.0),
    }


def test_shares_of_values() -> None:
    assert [share_below([1, 2, 3, 10], share) for share in (0.25, 0.5, 0.51, 1.0)] == [1, 2, 3, 10]
    assert share_below([], 0.5) == 0


def test_a_report_has_a_section_and_a_picture(tmp_path: Path) -> None:
    run = run_by_hand(tmp_path / "a")
    comparison = compare([run], Options())
    figures([run], comparison)["merges"].savefig(io.BytesIO(), format="png")
    text = page([run], comparison, {"merges": b""})
    assert "<h2>Asynchronous merges</h2>" in text
    row = "<td>a</td><td>2</td><td>1.50 of 2</td><td>300</td><td>100</td><td>2</td><td>7</td>"
    assert f"<tr>{row}<td>33</td><td>1</td></tr>" in text


def test_an_owners_merges_have_a_lane_of_their_own(tmp_path: Path) -> None:
    """Rank 1's is number 2 + 1; merge 2 ended 8 s after the beginning, and took 0.5 s."""
    events = timeline([run_by_hand(tmp_path / "a")])["traceEvents"]
    names = {
        event["tid"]: event["args"]["name"] for event in events if event["name"] == "thread_name"
    }
    assert names == {0: "rank 0", 1: "rank 1", 3: "rank 1 merges"}
    merges = [event for event in events if event.get("cat") == "merge"]
    assert [event["name"] for event in merges] == [f"merge {n} of fragment 0" for n in (1, 2, 3)]
    assert {event["tid"] for event in merges} == {3}
    assert (merges[1]["ts"], merges[1]["dur"]) == (7.5e6, 0.5e6)
    assert merges[1]["args"]["left out"] == [0]
    assert merges[0]["args"]["weights by rank"] == {"0": 0.75, "1": 0.25}


def test_the_live_line_has_the_last_merge_in_place_of_who_is_waited_for(tmp_path: Path) -> None:
    run_by_hand(tmp_path / "a")
    bar = Bar(TextColumn("{task.fields[words]}"), console=Console(file=io.StringIO()))
    progress = Progress(tmp_path / "a", bar, None)
    words = ""
    # It is drawn once a tenth of a second has passed.
    while not words:
        progress.show(5, 1, 0, 0.5, ["last merge of 3 of 4"])
        words = bar.tasks[0].fields["words"]
    progress.close()
    assert words == "loss 0.5, 1 rounds, 0.0 MB, last merge of 3 of 4"


def test_a_spread_of_workers_that_do_not_meet_is_refused(tmp_path: Path) -> None:
    with pytest.raises(ValueError, match="spread must be None with asynchronous"):
        Telemetry(tmp_path, decoupled(solo()), spread=every(2))


def test_merges_of_a_replay_are_recorded_as_well(in_virtual_time: Path, tmp_path: Path) -> None:
    """The replay itself raises an error unless its parameters are those of the run."""
    log = in_virtual_time / "log"
    run_threads(2, lambda comm: watched(comm, tmp_path / "a", replay=log))
    first, again = (
        [(line.fragment, line.round, line.weights) for line in run.merges]
        for run in (*read_runs(in_virtual_time / "telemetry"), *read_runs(tmp_path / "a"))
    )
    assert again == first and [number for _, number, _ in again] == [1, 2, 3]
    assert sum(again[0][2].values()) == 1.0
