"""What a user needs to choose a period: every logged value, and where the time goes."""

import json
import time
from dataclasses import astuple

import numpy as np
import pytest
from click.testing import CliRunner

from localsgd import Arena, Checkpoints, LocalSGD, Telemetry, every, optim, run_threads, solo
from localsgd.cli.commands import localsgd
from localsgd.operations.telemetry import read_runs, timeline
from localsgd.operations.telemetry.comparison import Options, compare
from localsgd.operations.telemetry.curves import curves_of
from localsgd.operations.telemetry.pictures import figures
from localsgd.operations.telemetry.time_split import time_split

pytestmark = pytest.mark.main


def new_training(comm, period=2, **options):
    return LocalSGD(optim.SGD(Arena({"w": np.zeros(2)}, comm), lr=0.1), period, **options)


def train(folder, steps, period=2):
    def work(comm):
        training = new_training(comm, period)
        with Telemetry(folder, training) as telemetry:
            for step in range(1, steps + 1):
                training.step()
                telemetry.log(rate=0.1, loss=1 / step, phase="train", is_best=True)
                if step % 333 == 0:
                    telemetry.log(val_loss=step + 2 * comm.rank)

    run_threads(2, work)


def test_a_rare_value_is_kept_when_steps_are_thinned_out(tmp_path):
    train(tmp_path, 1000, period=100)
    (run,) = read_runs(tmp_path, most_steps=20)
    assert list(curves_of(run)) == ["loss", "rate", "val_loss"]
    assert [(it.step, it.value) for it in curves_of(run)["val_loss"]] == [
        (333, 334),
        (666, 667),
        (999, 1000),
    ]
    assert 10 <= len(curves_of(run)["loss"]) <= 42
    labels = [axis.get_ylabel() for axis in figures([run], compare([run], Options()))["loss"].axes]
    assert list(filter(None, labels)) == ["loss", "rate", "val_loss"]


def test_the_report_compares_runs_and_writes_their_timeline(tmp_path):
    for period in (2, 8):
        train(tmp_path / f"p{period}/telemetry", 333, period)
    folders = [tmp_path / "p2/telemetry", tmp_path / "p8/telemetry"]
    options = ["--out", tmp_path / "report.html", "--timeline", tmp_path / "new/timeline.json"]
    ended = CliRunner().invoke(localsgd, ["report", *map(str, folders + options)])
    assert ended.exit_code == 0, ended.output
    page = (tmp_path / "report.html").read_text()
    assert "<td>p8/telemetry</td><td>val_loss</td><td>334</td><td>334 at step 333</td>" in page
    assert "Where the time goes" in page
    events = json.loads((tmp_path / "new/timeline.json").read_text())["traceEvents"]
    rounds = [event["pid"] for event in events if event.get("cat") == "round"]
    assert (rounds.count(0), rounds.count(1)) == (2 * 166, 2 * 41)


@pytest.mark.parametrize("logs", [False, True])
def test_the_time_is_split_by_task(tmp_path, logs):
    """Ten steps of 1 s, one validation of 7 s, two saves of 3 s and 2 s for gradients."""
    now = [0.0]
    training = new_training(solo())
    rounds = training.averager.rule.rounds
    rounds.saving_s = 100.0
    with Telemetry(tmp_path, training, clock=lambda: now[0]) as telemetry:
        for step in range(1, 11):
            now[0] += 1
            if step == 1:
                now[0] += 2
                rounds.gradient_traffic += type(rounds.traffic)(seconds=2.0)
            training.step()
            if logs:
                telemetry.log(loss=1.0)
            if step % 5 == 0:
                now[0] += 3
                rounds.saving_s += 3
            now[0] += 7 * (step == 6)
    assert astuple(time_split(*read_runs(tmp_path))) == pytest.approx((10, 2, 0, 6, 7), abs=1e-5)


def test_saves_and_the_warm_up_reach_the_split(tmp_path):
    class Slow:
        def state_dict(self):
            time.sleep(0.05)
            return {}

        def load_state_dict(self, state):
            pass

    def work(comm):
        training = new_training(comm, warmup_steps=2)
        parts = {"training": training, "slow": Slow()}
        with (
            Checkpoints(tmp_path / "saves", parts, when=every(2)) as saves,
            Telemetry(tmp_path, training),
        ):
            for step in range(1, 5):
                training.step()
                saves.after(step)

    run_threads(2, work)
    split = time_split(*read_runs(tmp_path))
    assert split.saving_s >= 0.1 and split.gradients_s > 0 and split.rounds_s > 0
    spans = {event["name"] for event in timeline(read_runs(tmp_path))["traceEvents"]}
    assert {"warm-up", "averaging gradients", "save after step 2"} <= spans
