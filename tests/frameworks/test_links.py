"""The benchmark of links: how it gets the time to a loss from a run."""

from __future__ import annotations

import pytest

from benchmarks.links.runs import Run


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
    assert run.bare_steps(2) == 12
    assert run.bare_steps(7, usual_steps=2) == 16 + 4 * 3
