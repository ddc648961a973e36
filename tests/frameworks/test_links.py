"""The benchmark of links: how it gets the time to a loss from a run."""

from __future__ import annotations

import pytest

from benchmarks.links import times
from benchmarks.links.runs import Job, Run
from benchmarks.links.sides import POST_LOCAL, Side
from benchmarks.links.task import WHOLE


@pytest.mark.parametrize(
    ("losses", "expected"),
    [
        ([(16, 3.5), (32, 2.75), (48, 2.5)], (16 + 16 * 2 / 3, True)),
        ([(16, 2.75), (32, 3.25), (48, 2.75)], (40, True)),
        ([(16, 3.5), (32, 3.0)], (32, True)),
        ([(16, 3.5), (32, 3.25)], (32, False)),
    ],
)
def test_a_loss_is_reached_after_the_last_one_above_it(losses, expected):
    assert Run(1.0, [], losses, "").steps_to(3.0) == pytest.approx(expected)


def test_a_slow_start_counts_once_and_further_steps_have_the_usual_pace():
    run = Run(0.5, [5.0, 1.0, 2.0], [], "")
    assert run.time_s(2) == 6
    assert run.time_s(7, usual_steps=2) == 8 + 4 * 1.5


def test_each_link_gets_the_variant_that_is_best_with_a_seed_of_no_cell(monkeypatch):
    """A round takes as many steps as the job's ratio, and longer periods need more steps."""
    needed = {32: 240, 96: 380, 8: 200, 1: 192}
    trained = {}

    def to_target(job, side, seeds, most_steps):
        assert not {*seeds} & {*times.SEEDS}
        trained[side.size] = most_steps
        last = (needed[side.size], 1.0) if needed[side.size] <= most_steps else (most_steps, 2.0)
        return [(Run(1.0, [], [last], ""), 1.0)]

    monkeypatch.setattr(times, "_to_target", to_target)
    monkeypatch.setattr(
        times, "_bare_steps", lambda job, side, steps: steps * (1 + job.ratio / side.size)
    )
    jobs = [Job(WHOLE, ratio) for ratio in (1, 16, 64)]
    best = times.best_variants(jobs, [Side(POST_LOCAL, period) for period in needed])
    assert [best[job].size for job in jobs] == [8, 32, 96]
    assert trained == {32: 384, 96: 384, 8: 224}
