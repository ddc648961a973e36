"""What a report says of lines that are written by hand."""

from __future__ import annotations

import json
import re
import tracemalloc
from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest
from matplotlib.colors import to_rgba
from rich.progress import Progress as Bar

from cli.jobs import invoke
from localsgd.operations.telemetry import TERMINAL, Run, read_runs, timeline, write_page
from localsgd.operations.telemetry.comparison import Options, compare
from localsgd.operations.telemetry.curves import curves_of
from localsgd.operations.telemetry.live import Progress, Waits
from localsgd.operations.telemetry.pictures import figures
from localsgd.operations.telemetry.report import page
from localsgd.operations.telemetry.summary import (
    effective_period,
    hidden_share,
    levels_of,
    seconds_of,
    spread_of,
    stragglers,
    waited_share,
)
from support.telemetry_lines import held, logged, written


def page_of(runs):
    return page(runs, compare(runs, Options()), {})


def figures_of(runs):
    return figures(runs, compare(runs, Options()))


def two_ranks(folder: Path) -> Run:
    """Rank 1 comes last twice, by 1 s and 3 s, rank 0 once by 0.5 s; 1 s of 4 is hidden in one."""
    first = [
        held(4, 12.0, 14.0, waited_s=1.0, distance2=9.0, cosine=0.5),
        logged(4, 14.0, 2.0),
        held(8, 16.0, 20.0, waited_s=3.0),
        held(12, 22.5, 23.0, comm_s=1.5),
        logged(12, 25.0, 1.0),
    ]
    second = [
        held(4, 13.0, 14.0, distance2=7.0, cosine=0.7),
        logged(4, 14.5, 4.0),
        held(8, 19.0, 20.0),
        held(12, 22.0, 23.0, waited_s=0.5),
    ]
    written(folder, [first, second])
    (run,) = read_runs(folder)
    return run


def test_a_summary_by_hand(tmp_path: Path) -> None:
    run = two_ranks(tmp_path / "a")
    assert run.begin_s == 100.0
    assert seconds_of(run) == 15.0
    assert effective_period(run) == 4.0
    late = stragglers(run)
    assert (late[0].times, late[0].seconds) == (1, 0.5)
    assert (late[1].times, late[1].seconds) == (2, 4.0)
    # Collectives took 2 + 4 + 1.5 and 1 + 1 + 1 seconds; of 1.5 there were 0.5 to stand still for.
    assert hidden_share(run) == 1.0 / 10.5
    assert spread_of(run) == [(4, 8.0**0.5, 0.6)]
    (level,) = levels_of(run)
    assert (level.workers, level.rounds, level.sent, level.host_bytes) == (2, 3, 100, 50)
    assert level.waited_s == 4.5 / 6
    points = curves_of(run)["loss"]
    assert [(p.step, p.value, p.nbytes, p.seconds) for p in points] == [
        (4, 3.0, 7, 4.5),
        (12, 1.0, 7, 15.0),
    ]


def test_runs_whose_folders_have_one_name_are_named_by_their_parents(tmp_path):
    folders = [tmp_path / period / "telemetry" for period in ("period-2", "period-8")]
    for folder in folders:
        two_ranks(folder)
    code, said = invoke("report", *folders, "--out", tmp_path / "report.html")
    assert code == 0, said
    text = (tmp_path / "report.html").read_text()
    assert "period-2/telemetry" in text and "period-8/telemetry" in text


def test_a_report_compares_runs_and_needs_nothing_else(tmp_path: Path) -> None:
    folders = [tmp_path / "a", tmp_path / "b<i>"]
    for folder in folders:
        two_ranks(folder)
    words = ["report", *folders, "--out", tmp_path / "out" / "report.html"]
    assert invoke(*words)[0] == 0
    assert [path.name for path in (tmp_path / "out").iterdir()] == ["report.html"]
    code, said = invoke(*words, "--pictures")
    assert code == 0, said
    paths = [Path(line) for line in said.splitlines() if line.startswith("/")]
    assert paths[0].parent == tmp_path / "out"
    pictures = ("sweep", "loss", "time", "rounds", "spread", "stragglers")
    names = ["report.html", *(f"report-{name}.png" for name in pictures)]
    assert [path.name for path in paths] == names
    for path in paths[1:]:
        assert path.read_bytes().startswith(b"\x89PNG")
    text = paths[0].read_text("utf-8")
    assert text.count('src="data:image/png;base64,') == 6
    assert "<td>a</td>" in text and "<td>b&lt;i&gt;</td>" in text and "<i>" not in text
    # Those that averaged alike are named together.
    assert text.count("every&lt;8&gt;") == 1
    assert "n1" in text
    words = re.sub(r"base64,[\w+/=]+", "", text)
    assert not re.search(r"https?:|//|<script|<link|url\(|@import", words)


def test_a_report_has_the_names_of_all_runs_however_they_averaged(tmp_path: Path) -> None:
    run = two_ranks(tmp_path / "a")
    runs = [run, replace(run, name="b", averager="other")]
    text = page_of(runs)
    assert "<title>a, b</title>" in text and "<h1>Runs: a, b</h1>" in text


def test_a_report_of_many_runs_tells_them_apart(tmp_path: Path) -> None:
    """Of a program that makes many averagers: a colour for each, room above the bars for all."""
    run = two_ranks(tmp_path / "a")
    several = [replace(run, name=f"a/{number}") for number in range(1, 16)]
    few, many = (figures_of(runs)["stragglers"] for runs in (several[:2], several))
    (legend,) = many.legends
    assert len({tuple(to_rgba(line.get_color())) for line in legend.get_lines()}) == 15
    assert many.get_figheight() > few.get_figheight()
    assert "<h1>Runs: 1, 2, 3, 4, …</h1>" in page_of(several)


def test_a_report_has_no_column_without_a_value(tmp_path: Path) -> None:
    loss = "<th>steps per round of all</th>"
    assert loss in page_of([two_ranks(tmp_path / "a")])
    written(tmp_path / "b", [[logged(4, 12.0, 1.0)]])
    assert loss not in page_of(read_runs(tmp_path / "b"))


def test_a_report_of_a_run_without_a_line_says_so(tmp_path: Path) -> None:
    written(tmp_path / "a", [[]])
    (path,) = write_page(read_runs(tmp_path / "a"), tmp_path / "report.html")
    assert "<td>a</td>" in path.read_text()
    with pytest.raises(ValueError, match=r"must end in \.html, got '.*report\.pdf'"):
        write_page(read_runs(tmp_path / "a"), tmp_path / "report.pdf")


def test_a_line_without_an_end_is_left_out_and_another_is_an_error(tmp_path: Path) -> None:
    run = two_ranks(tmp_path / "a")
    path = tmp_path / "a" / "rank-1.jsonl"
    whole = path.read_text()
    path.write_text(whole + '{"kind": "rou')
    assert read_runs(tmp_path / "a") == [run]
    path.write_text(whole + "{}\n")
    with pytest.raises(ValueError, match=r"rank-1\.jsonl, line 6, must be a line of telemetry"):
        read_runs(tmp_path / "a")
    with pytest.raises(ValueError, match="must have files"):
        read_runs(tmp_path / "none")


def test_a_run_that_went_on_in_its_folder_is_one(tmp_path: Path) -> None:
    """Another start of the machine, whose clock begins anew: 1 h later, with one worker."""
    two_ranks(tmp_path / "a")
    path = tmp_path / "a" / "rank-0.jsonl"
    header = json.loads(path.read_text().splitlines()[0])
    header |= {"begin_s": 1.0, "offset_s": 0.0, "origin_s": 1.0, "origin_unix_s": 3700.0}
    header["size"] = 1
    more = "".join(json.dumps(entry) + "\n" for entry in (header, held(16, 2.0, 3.0)))
    path.write_text(path.read_text() + more)
    (run,) = read_runs(tmp_path / "a")
    assert run.begin_s == 100.0 and run.size == 1
    assert max(line.end_s for line in run.rounds) == 3702.0


def test_the_slowest_is_who_has_waited_least_since_this_job_began(tmp_path: Path) -> None:
    """Earlier, rank 0 had waited 4 seconds and rank 1 half a second, which does not count."""
    two_ranks(tmp_path / "a")
    waits = Waits(tmp_path / "a")

    def waited(rank: int, **seconds: float) -> None:
        with (tmp_path / "a" / f"rank-{rank}.jsonl").open("a") as file:
            file.write(json.dumps(held(16, 0.0, 9.0, **seconds)) + "\n")
            file.write(json.dumps(logged(16, 9.0, 1.0) | {"waited_s": 99.0}) + "\n")

    assert waits.slowest() is None
    waited(0, waited_s=1.0)
    waited(1, waited_s=2.0)
    assert waits.slowest() == 0
    waited(0, waited_s=1.5)
    assert waits.slowest() == 1
    assert waits.slowest() == 1


def test_a_run_that_was_killed_and_resumed(tmp_path: Path) -> None:
    """Rank 1 was killed and lacks its line of step 8; both go on from step 4, an hour later.

    Rank 0 comes last twice, by 1 s and 2 s. The first job lasted 10 s and the second 7 s. In the
    first job, the ranks sent 200 and 100 bytes in rounds; in the second, each has logged 7.
    """
    two_ranks(tmp_path / "a")
    for rank, (first, second) in enumerate([(3.0, 4.0), (2.0, 2.0)]):
        path = tmp_path / "a" / f"rank-{rank}.jsonl"
        header = json.loads(path.read_text().splitlines()[0])
        before = [header, held(4, 10.0 + first, 14.0, waited_s=rank), logged(4, 14.0, 3.0)]
        if rank == 0:
            before += [held(8, 16.0, 20.0)]
        header = header | {"origin_unix_s": 3700.0, "step": 4}
        after = [header, held(8, 10.0 + second, 16.0, waited_s=2.0 * rank), logged(12, 17.0, 1.0)]
        path.write_text("".join(json.dumps(entry) + "\n" for entry in before + after))
    (run,) = read_runs(tmp_path / "a")
    late = stragglers(run)
    assert (late[0].times, late[0].seconds, late[1].times) == (2, 3.0, 0)
    assert seconds_of(run) == 10.0 + 7.0
    assert waited_share(run) == 3.0 / (2 * 17.0)
    points = curves_of(run)["loss"]
    assert [(p.step, p.seconds) for p in points] == [(4, 4.0), (12, 17.0)]
    assert points[1].nbytes == (200 + 100) / 2 + 7
    steps = [e for e in timeline([run])["traceEvents"] if e.get("cat") == "steps"]
    assert max(event["dur"] for event in steps) == 4e6


def test_bytes_are_those_of_all_calls(tmp_path: Path) -> None:
    """Gradients are averaged outside of rounds: each rank says 7 MB between hosts, 1 MB in them."""
    moved = logged(4, 14.0, 1.0) | {"sent": 7_000_000, "host_bytes": 1_000_000, "waited_s": 2.0}
    written(tmp_path / "a", [[held(1, 12.0, 12.5), moved]] * 2)
    (run,) = read_runs(tmp_path / "a")
    assert (run.sent, run.host_bytes) == (14_000_000, 2_000_000)
    cells = re.findall("<td>(.*?)</td>", page_of([run]))
    assert cells[cells.index("14") : cells.index("14") + 3] == ["14", "2", "50.0"]


def test_dollar_signs_in_names_are_no_formulas(tmp_path: Path) -> None:
    runs = [two_ranks(tmp_path / name) for name in ("cost_$5_to_$6", "lr=$0.1$")]
    write_page(runs, tmp_path / "report.html")
    texts = [text.get_text() for text in figures_of(runs)["loss"].legends[0].get_texts()]
    assert texts == [r"cost_\$5_to_\$6", r"lr=\$0.1\$"]


def test_of_many_steps_as_many_are_kept_as_pictures_show(tmp_path: Path) -> None:
    """Four times the lines take less than half as much memory again; the last step is there."""

    def peak(name: str, steps: int) -> int:
        written(tmp_path / name, [[logged(step, 20.0, 1.0) for step in range(1, steps + 1)]] * 2)
        tracemalloc.start()
        try:
            (run,) = read_runs(tmp_path / name, 500)
            assert len(run.steps) <= 2 * 1_001 and curves_of(run)["loss"][-1].step == steps
            return tracemalloc.get_traced_memory()[1]
        finally:
            tracemalloc.stop()

    peak("warm", 10)
    assert peak("long", 8_001) < 1.5 * peak("short", 2_001)


def test_files_without_a_line_name_their_folder(tmp_path: Path) -> None:
    (tmp_path / "a").mkdir()
    (tmp_path / "a" / "rank-0.jsonl").write_text("")
    with pytest.raises(ValueError, match="a contains no run: .* no complete line"):
        read_runs(tmp_path / "a")
    two_ranks(tmp_path / "b")
    assert [run.name.rpartition("/")[2] for run in read_runs(tmp_path)] == ["b"]


def test_a_missing_field_is_named(tmp_path: Path) -> None:
    entry = held(4, 12.0, 14.0)
    del entry["comm_s"]
    written(tmp_path / "a", [[entry]])
    with pytest.raises(
        ValueError, match="line 2, must be a line of telemetry, but it lacks 'comm_s'"
    ):
        read_runs(tmp_path / "a")


def test_runs_are_in_the_order_of_their_numbers(tmp_path: Path) -> None:
    first = '{"kind": "run", "rank": 0, "size": 1, "averager": "a", "host": 0, "name": "h", '
    first += '"offset_s": 0.0, "origin_s": 0.0, "origin_unix_s": 0.0, "begin_s": 0.0}\n'
    for name in ("10", "2", "1", "a2", "a10", "b", "a0.5", "a0.25"):
        (tmp_path / name).mkdir()
        (tmp_path / name / "rank-0.jsonl").write_text(first)
    found = [run.name.rpartition("/")[2] for run in read_runs(tmp_path)]
    assert found == ["1", "2", "10", "a0.25", "a0.5", "a2", "a10", "b"]


def test_a_bar_shows_values_of_numpy(tmp_path: Path) -> None:
    bar = Bar(disable=True)
    progress = Progress(tmp_path, bar, 5)
    progress.show(5, 1, 2_000_000, np.float32(0.25))
    progress.close()
    assert bar.tasks[0].fields["words"] == "loss 0.25, 1 rounds, 2.0 MB"


def test_ranks_show_a_bar_where_their_words_reach_a_terminal(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capfd: pytest.CaptureFixture[str]
) -> None:
    """And leave the cursor alone, which a rank that is killed could not show again."""
    assert Progress.on_terminal(tmp_path, 10, None) is None
    monkeypatch.setenv(TERMINAL, "100")
    bar = Progress.on_terminal(tmp_path, 10, None)
    assert bar is not None
    bar.close()
    said = capfd.readouterr().err
    assert "0/10" in said and "\x1b[?25" not in said
