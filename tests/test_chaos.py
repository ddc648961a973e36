"""Training goes on under faults: a short part of ``make chaos``."""

from __future__ import annotations

import random
from pathlib import Path

import pytest

import chaos
from chaos_run import STEPS, Run
from integration.on_hosts import hosts_up


@pytest.mark.long
@pytest.mark.parametrize(
    ("number", "averager"),
    [
        pytest.param(number, averager, marks=[pytest.mark.faults] if number else [])
        for number, averager in enumerate(chaos.AVERAGERS)
    ],
)
def test_training_goes_on_without_workers_that_are_lost(number: int, averager: str) -> None:
    assert chaos.lost(random.Random(number), averager).violations == []


@pytest.mark.faults
@pytest.mark.parametrize(("number", "averager"), list(enumerate(chaos.AVERAGERS)))
def test_others_take_the_place_of_workers_that_are_lost(number: int, averager: str) -> None:
    assert chaos.replaced(random.Random(number), averager).violations == []


@pytest.mark.faults
@pytest.mark.parametrize("number", [2, 5, 8])
def test_decoupled_workers_go_on_while_some_are_lost_and_others_come(number: int) -> None:
    violations = chaos.struck(random.Random(number)).violations
    assert not violations, "\n".join(violations)


@pytest.mark.faults
@pytest.mark.parametrize("number", range(4))
def test_training_goes_on_without_a_host_that_is_lost(number: int) -> None:
    """A cut link, a dead host, and one of which all processes are killed; drawn by the number."""
    with hosts_up([1]):
        pass
    assert chaos.severed(random.Random(number), "plain").violations == []


@pytest.mark.faults
@pytest.mark.parametrize("averager", ["plain", "streaming"])
def test_training_goes_on_from_damaged_checkpoints(averager: str) -> None:
    assert chaos.damaged(random.Random(0), averager).violations == []


@pytest.mark.faults
@pytest.mark.parametrize(("number", "averager"), list(enumerate(chaos.AVERAGERS)))
def test_a_job_with_restarts_ends_with_its_bits_or_its_last_checkpoint(number, averager) -> None:
    outcome = chaos.unattended(random.Random(number), averager)
    assert outcome.faults and not outcome.violations, "\n".join(outcome.violations)


@pytest.mark.faults
def test_a_job_with_restarts_waits_for_a_host_that_returns() -> None:
    with hosts_up([1]):
        pass
    outcome = chaos.host_returns(random.Random(0), "plain")
    assert outcome.faults and not outcome.violations, "\n".join(outcome.violations)


def test_what_is_wrong_is_said(tmp_path: Path) -> None:
    """Reports of a job that has taken too few steps, whose ranks differ and whose loss rises."""
    report = {"steps": STEPS, "size": 2, "digest": "a", "losses": [2.0, 1.0], "start": 0}
    run = Run(tmp_path, "2", "plain")
    assert run.violations({0: report, 1: report}) == []
    assert run.violations({}) == ["nobody is left: nothing"]
    for change, words in (
        ({"steps": 3}, f"steps must be {STEPS}, got {{1: 3}}"),
        ({"size": 3}, "size must be 2, got {1: 3}"),
        ({"digest": "b"}, "those that are left are not alike"),
        ({"losses": [1.0, 1.0]}, "the loss of 1 went from 1.0 to 1.0"),
    ):
        assert run.violations({0: report, 1: {**report, **change}}) == [words]


def test_a_recovery_ends_with_a_round_that_began_without_the_lost_worker(tmp_path: Path) -> None:
    """The round that began after step 3 has its part, and is over after it is lost."""
    run = Run(tmp_path, "3", "delayed")
    (run.folder / "struck-1").write_text("4 100.0")
    reports = {0: {"rounds": [[3, 100.5], [6, 102.0], [9, 103.0]]}, 2: {"rounds": [[6, 101.5]]}}
    faults = {1: {"step": 5, "kind": "killed", "moment": "between"}}
    assert run.recoveries_s(reports, faults) == [(1.5, "killed, between, hosts 3")]
