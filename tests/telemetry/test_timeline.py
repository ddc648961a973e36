"""A timeline is what the format wants, and slices of a rank lie in or beside each other."""

from __future__ import annotations

import json
from collections import defaultdict
from itertools import pairwise
from pathlib import Path
from typing import Any

from localsgd import Communicator, Telemetry, run_threads
from localsgd.operations.telemetry import read_runs, timeline
from support.telemetry_lines import held, logged, written
from support.workers import begin, drift


def traced(folder: Path) -> list[dict[str, Any]]:
    """Three ranks on two hosts, five steps, rounds after 2, 4 and at the end."""

    def work(comm: Communicator) -> None:
        training, arena = begin(comm, 2)
        with Telemetry(folder, training) as telemetry:
            for _ in range(5):
                drift(training, arena, 1.0)
                telemetry.log(loss=comm.rank)
            training.flush()

    run_threads(3, work, hosts="2+1")
    made = json.loads(json.dumps(timeline(read_runs(folder))))
    assert set(made) == {"traceEvents", "displayTimeUnit"}
    return list(made["traceEvents"])


def test_events_have_what_the_format_wants_and_are_in_order(tmp_path: Path) -> None:
    events = traced(tmp_path)
    wanted = {"M": set(), "X": {"ts", "dur", "cat"}, "C": {"ts", "args"}}
    for event in events:
        assert {"name", "ph", "pid", "tid", *wanted[event["ph"]]} <= set(event)
        assert isinstance(event["name"], str)
        assert type(event["pid"]) is type(event["tid"]) is int
        assert event.get("ts", 0) >= 0 and event.get("dur", 0) >= 0
    times = [event["ts"] for event in events if event["ph"] != "M"]
    assert times == sorted(times)
    places = {(event["pid"], event["tid"]) for event in events if event["ph"] == "X"}
    assert places == {(0, 0), (0, 1), (1, 2)}


def test_slices_of_a_rank_are_nested(tmp_path: Path) -> None:
    """In whole microseconds, since Perfetto rounds the start and the length separately."""
    of_rank = defaultdict(list)
    for event in traced(tmp_path):
        if event["ph"] == "X":
            assert type(event["ts"]) is type(event["dur"]) is int
            of_rank[event["tid"]].append((event["ts"], event["ts"] + event["dur"], event["name"]))
    for slices in of_rank.values():
        names = [name for _, _, name in slices]
        rounds = [name for name in names if "of 3 after" in name]
        assert rounds == [
            "round of 3 after step 2",
            "round of 3 after step 4",
            "flush of 3 after step 5",
        ]
        assert names.count("local steps") == 3
        beside = [entry for entry in slices if entry[2] != "wait"]
        for (_, end_us, _), (begin_us, _, _) in pairwise(beside):
            assert end_us <= begin_us
        open_until: list[float] = []
        for begin_us, end_us, _ in slices:
            while open_until and open_until[-1] <= begin_us:
                open_until.pop()
            assert not open_until or end_us <= open_until[-1]
            open_until.append(end_us)


def test_a_wait_in_the_background_is_drawn_as_long_as_it_held_training_up(tmp_path) -> None:
    """Of 5 seconds in the background, 4 of them waiting, training stood still for one."""
    written(tmp_path, [[held(4, 12.0, 13.0, comm_s=5.0, waited_s=4.0)]])
    (run,) = read_runs(tmp_path)
    slices = [event for event in timeline([run])["traceEvents"] if event["ph"] == "X"]
    assert [(event["cat"], event["ts"], event["dur"]) for event in slices] == [
        ("steps", 0.0, 2e6),
        ("round", 2e6, 1e6),
        ("wait", 2e6, 1e6),
    ]
    assert slices[1]["args"]["hidden ms"] == 4000.0


def test_the_warm_up_its_gradients_and_a_save_with_a_flush_have_spans(tmp_path):
    spent = {"gradients_s": 0.75}
    lines = [
        logged(1, 11.0, 1.0) | {"gradients_s": 0.25},
        logged(2, 12.0, 1.0) | spent,
        logged(3, 13.0, 1.0) | spent,
        held(4, 15.0, 16.0, kind="flush", **spent),
        {"kind": "save", "step": 4, "at_s": 18.0, "took_s": 3.5, **spent},
        logged(5, 19.0, 1.0) | spent,
    ]
    written(tmp_path, [lines], warmup_steps=2)
    events = [event for event in timeline(read_runs(tmp_path))["traceEvents"] if "dur" in event]
    assert [(event["name"], event["ts"] / 1e6, event["dur"] / 1e6) for event in events] == [
        ("warm-up", 0, 2),
        ("averaging gradients", 0.75, 0.25),
        ("averaging gradients", 1.5, 0.5),
        ("local steps", 2, 3),
        ("flush of 2 after step 4", 5, 1),
        ("save after step 4", 6, 2),
        ("local steps", 8, 1),
    ]


def test_no_two_runs_share_the_number_of_a_thread(tmp_path):
    for name in "ab":
        written(tmp_path / name, [[held(4, 12.0, 13.0)]] * 2)
    places = {
        (event["pid"], event["tid"]) for event in timeline(read_runs(tmp_path))["traceEvents"]
    }
    assert len(places) == len({thread for _, thread in places}) == 4
