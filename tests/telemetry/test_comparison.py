"""The first table of a report, its figure and its numbers, for sweeps that are written by hand."""

import csv
import math
import os
import re
from xml.etree import ElementTree

import numpy as np
import pytest

from cli.jobs import invoke
from localsgd import HierarchicalModelAverager, Telemetry, run_threads
from localsgd.operations.telemetry import read_runs
from localsgd.operations.telemetry.comparison import Options, compare
from localsgd.operations.telemetry.curves import curves_of
from localsgd.operations.telemetry.figure import draw_figure
from localsgd.operations.telemetry.summary import effective_period, rounds_of
from localsgd.operations.telemetry.sweep import settings_of
from localsgd.operations.telemetry.verdict import verdict_of
from support.telemetry_lines import held, logged, written

pytestmark = pytest.mark.main


def write_run(folder, values, period=5, step_s=1.0, name="val_loss", **fields):
    """Two ranks, of which the first logs a value every 10 steps; a round sends 1,000 bytes."""
    rounds = []
    lines = []
    for step in range(period, 10 * len(values) + 1, period):
        at_s = 10.0 + step * step_s
        rounds.append(held(step, at_s, at_s, sent=1000))
        lines.append(rounds[-1])
        if step % 10 == 0:
            totals = {"sent": 1000 * len(rounds), name: values[step // 10 - 1]}
            lines.append(logged(step, at_s, 9.0) | totals)
    written(folder, [lines, rounds], **fields)


@pytest.fixture
def sweep(tmp_path):
    write_run(tmp_path / "runs/period-2/seed-1", [4, 2, 1, 1], period=2, step_s=3.0)
    write_run(tmp_path / "runs/period-2/seed-2", [2, 1, 1, 0.5], period=2, step_s=3.0)
    write_run(tmp_path / "runs/period-10/seed-1", [5, 4, 2, 1], period=10)
    write_run(tmp_path / "runs/period-10/seed-2", [5, 3, 1, 2], period=10)
    return tmp_path / "runs"


def verdict(folder, **options):
    runs = read_runs(folder)
    comparison = compare(runs, Options(**options))
    return verdict_of(runs, comparison, comparison.goal)


def test_the_first_table_has_what_each_setting_needed(sweep):
    result = verdict(sweep)
    assert result.title == "Needed to reach val_loss ≤ 1"
    assert {name: [row[name] for row in result.rows] for name in result.rows[0]} == {
        "setting": ["period-2", "period-10"],
        "reached": ["2 of 2", "2 of 2"],
        "steps": ["25 (20 to 30)", "35 (30 to 40)"],
        "rounds": ["12 (10 to 15)", "4 (3 to 4)"],
        "kB per worker": ["12.5 (10 to 15)", "3.5 (3 to 4)"],
        "seconds": ["75 (60 to 90)", "35 (30 to 40)"],
        "last val_loss": ["0.75 (0.5 to 1)", "1.5 (1 to 2)"],
        "": ["", "best"],
    }
    assert "Computing a step took from 1 s to 3 s" in result.notes[-1]


def test_no_setting_is_the_best_if_ranges_overlap(sweep):
    result = verdict(sweep, against="steps")
    assert [row[""] for row in result.rows] == ["", ""]
    assert "the range of period-2 overlaps with that of period-10" in result.conclusion


def test_a_setting_with_a_seed_that_misses_the_target_is_not_the_best(sweep):
    result = verdict(sweep, target=0.5)
    cells = [(row["reached"], row["steps"], row[""]) for row in result.rows]
    assert cells == [("1 of 2", "40", ""), ("0 of 2", "-", "")]


def test_a_run_that_diverges_shows_nan_and_neither_wins_nor_sets_the_target(sweep):
    write_run(sweep / "fast", [0.1, None, None])
    write_run(sweep / "wild", [3, 50, None])
    result = verdict(sweep)
    assert result.title.endswith("≤ 1")
    assert [row["last val_loss"] for row in result.rows][::3] == ["NaN", "NaN"]
    assert [row["setting"] for row in result.rows if row[""]] == ["period-10"]
    comparison = compare(read_runs(sweep), Options())
    (legend,) = draw_figure(comparison, comparison.goal).legends
    assert legend.get_texts()[0].get_text() == "fast (NaN from step 20)"


@pytest.mark.parametrize(
    ("name", "mode"), [("eval/Accuracy", None), ("valAcc", None), ("quality", "max")]
)
def test_an_accuracy_must_rise_to_its_target(tmp_path, name, mode):
    write_run(tmp_path, [0.2, 0.9, 0.95], name=name)
    assert verdict(tmp_path, metric=name, mode=mode, target=0.9).rows[0]["steps"] == "20"


@pytest.mark.parametrize(
    ("options", "message"),
    [
        (["--metric", "quality"], "add --mode min or --mode max"),
        (["--metric", "val-loss"], "a logged name ('loss', 'quality'), got 'val-loss'"),
        (["--target", "nan"], "--target must be a finite number"),
        (["--figure", "sweep.docx"], "--figure must end in .pdf, .svg, .png"),
        (["--network", "host=50GB/s,1us"], "must have one link between hosts"),
        (["--metric", "quality", "--mode", "max", "--log-y"], "--log-y needs values above 0"),
    ],
)
def test_options_that_do_not_fit_are_refused(tmp_path, options, message):
    write_run(tmp_path, [-2, -1], name="quality")
    code, said = invoke("report", tmp_path, "--out", tmp_path / "report.html", *options)
    assert code == 1 and message in said
    assert not (tmp_path / "report.html").exists()


@pytest.mark.parametrize(
    ("names", "settings"),
    [
        ("r/p-4/seed-1 r/p-4/seed-2 r/p-8/seed-1", {"p-4": 2, "p-8": 1}),
        ("r/seed1/p4 r/seed2/p4 r/seed2/p8", {"p4": 2, "p8": 1}),
        ("p=4,seed=1,lr=2 p=4,Seed=22,lr=2 seed_1_p8", {"p=4,lr=2": 2, "p8": 1}),
        ("r/p4/seed-1/1 r/p4/seed-2/1 r/p4/seed-2/2", {"1": 2, "2": 1}),
        ("seed-1 seed-2", {"all seeds": 2}),
        ("reseed1 seed-0.1 seed-0.2", {"reseed1": 1, "seed-0.1": 1, "seed-0.2": 1}),
    ],
)
def test_runs_that_differ_only_in_their_seed_are_one_setting(names, settings):
    grouped = settings_of([(name, {}) for name in names.split()])
    assert {setting.name: len(setting.seeds) for setting in grouped} == settings


def test_folders_that_are_named_singly_or_twice_keep_their_settings(sweep, tmp_path):
    folders = [sweep / "period-2/seed-1", sweep / "period-10/seed-2", sweep / "period-10"]
    code, said = invoke("report", *folders, "--out", tmp_path / "report.html")
    assert code == 0, said
    assert re.findall(r"(period-\d+) +(\d of \d)", said) == [
        ("period-2", "1 of 1"),
        ("period-10", "2 of 2"),
    ]


def test_the_figure_and_its_numbers_are_written_and_names_stay_text(tmp_path):
    name = '=1+1,"<b>$x$[red]'
    write_run(tmp_path / "runs" / name / "seed-1", [4, 2, 1])
    write_run(tmp_path / "runs" / name / "seed-2", [2, None], step_s=3.0)
    write_run(tmp_path / "runs" / os.fsdecode(b"caf\xe9"), [1])
    out = tmp_path / "new"
    files = ["--figure", out / "a.svg", "--figure", out / "a.pdf", "--csv", out / "a.csv"]
    code, said = invoke("report", tmp_path / "runs", "--out", tmp_path / "a.html", *files)
    assert code == 0 and name in said, said
    assert (out / "a.pdf").read_bytes().startswith(b"%PDF")
    assert name in ElementTree.parse(out / "a.svg").getroot().itertext()
    assert "<b>$" not in (tmp_path / "a.html").read_text()
    with (out / "a.csv").open(encoding="utf-8") as file:
        header, *rows = csv.reader(file, quoting=csv.QUOTE_NONNUMERIC)
    assert " ".join(header) == "setting metric seeds steps rounds bytes seconds mean low high"
    assert [row[0] for row in rows] == [f"'{name}"] * 3 + ["caf�"]
    np.testing.assert_array_equal(
        [row[2:] for row in rows[:3]],
        [
            [2, 10, 2, 2000, 20, 3, 2, 4],
            [2, 20, 4, 4000, 40, math.nan, math.nan, math.nan],
            [1, 30, 6, 6000, 30, 1, 1, 1],
        ],
    )


def test_the_figure_has_the_axis_and_the_scales_that_were_asked_for(sweep):
    comparison = compare(read_runs(sweep), Options(against="rounds", log_y=True))
    (axis,) = draw_figure(comparison, comparison.goal).axes
    assert (axis.get_xlabel(), axis.get_xscale(), axis.get_yscale()) == ("rounds", "linear", "log")
    assert axis.lines[0].get_xydata().tolist() == [[5, 3], [10, 1.5], [15, 1], [20, 0.75]]
    corners = axis.collections[0].get_paths()[0].vertices.tolist()
    assert [5, 2] in corners and [5, 4] in corners


def test_a_run_that_starts_over_in_its_folder_costs_only_its_last_job(tmp_path):
    write_run(tmp_path, [4, 2], step=0)
    write_run(tmp_path, [3, 1], step=0, origin_unix_s=900.0)
    last = curves_of(*read_runs(tmp_path))["val_loss"][-1]
    assert (last.value, last.rounds, last.nbytes, last.seconds) == (1, 4, 4000, 20)


def test_long_curves_are_kept_whichever_steps_are_logged(tmp_path):
    """One name at odd steps, and one at even steps."""
    lines = [logged(step, 10.0 + step, 1.0) for step in range(1, 1001)]
    for line in lines[1::2]:
        line["error"] = line.pop("loss")
    written(tmp_path, [lines])
    curves = curves_of(*read_runs(tmp_path, most_steps=10))
    assert [point.step for point in curves["loss"]] == [*range(1, 1000, 64), 999]
    assert [point.step for point in curves["error"]] == [*range(2, 1000, 64), 1000]


def test_the_rounds_of_a_hierarchy_are_counted_by_level(tmp_path):
    """As in torch, rounds follow steps 1, 3, 5 and so on; those after 1 and 9 are global."""

    def work(comm):
        averager = HierarchicalModelAverager({2: 2, 8: 4}, 0, comm)
        weights = np.zeros(1)
        with Telemetry(tmp_path, averager) as telemetry:
            for _ in range(16):
                averager.average_parameters([weights])
                telemetry.log(val_loss=1 / averager.step)

    run_threads(4, work)
    (row,) = verdict(tmp_path, target=0.1).rows
    assert (row["steps"], row["rounds"], row["rounds of 2 workers"]) == ("10", "2", "3")
    (run,) = read_runs(tmp_path)
    assert rounds_of(run) == (2, {2: 6})
    assert effective_period(run) == 8


def test_the_steps_per_round_leave_out_the_warm_up(tmp_path):
    written(tmp_path, [[held(step, step, step) for step in (24, 28)]], warmup_steps=20)
    assert effective_period(*read_runs(tmp_path)) == 4
