"""Planned rounds between hosts with MPI's persistent requests, in real processes."""

import sys
from pathlib import Path

import pytest

from support.watchdog import run_program

JOB = Path(__file__).with_name("network_job.py")
# In the last, most ranks wait for a peer that waits itself.
LAYOUTS = ["1+1", "1+1+1", "1+1+1+1+1+2+1+1+1"]


def printed(folder, name, layout, options=()):
    ranks = sum(map(int, layout.split("+")))
    launch = [
        sys.executable,
        "-m",
        "localsgd.cli",
        "run",
        *options,
        "-n",
        ranks,
        "--layout",
        layout,
    ]
    ended = run_program([*map(str, launch), JOB, name], cwd=folder)
    assert ended.returncode == 0, ended.stdout + ended.stderr
    return sorted(ended.stdout.splitlines())


@pytest.mark.long
@pytest.mark.ci
@pytest.mark.parametrize("layout", ["1+1", "1+1+1"])
def test_messages_are_as_long_as_the_eager_limit_allows(tmp_path, layout):
    (line,) = printed(tmp_path, "message_lengths", layout)
    longest, eager_limit = map(int, line.split())
    assert 0.9 * eager_limit < longest < eager_limit - 4096


@pytest.mark.long
@pytest.mark.ci
def test_dropped_plans_and_closed_groups_free_their_requests(tmp_path):
    assert printed(tmp_path, "many_plans", "1+1") == ["0 requests are left"] * 2


@pytest.mark.long
@pytest.mark.ci
def test_two_ranks_may_divide_a_buffer_into_different_arrays(tmp_path):
    assert printed(tmp_path, "different_arrays", "1+1") == ["equal"] * 2


@pytest.mark.faults
@pytest.mark.parametrize("layout", LAYOUTS)
def test_a_rank_that_leaves_or_is_killed_is_named_in_each_kind_of_round(tmp_path, layout):
    others = sum(map(int, layout.split("+"))) - 1
    left = printed(tmp_path, "left", layout)
    assert left == ["rank 1 has closed the group or ended"] * 3 * others
    killed = printed(tmp_path, "killed", layout, options=["--fault-tolerant"])
    assert killed == ["lost [1]"] * 3 * others + [f"sum {others}"] * others


@pytest.mark.faults
@pytest.mark.parametrize("layout", LAYOUTS)
def test_a_late_rank_is_named_and_no_parameter_changes(tmp_path, layout):
    others = sum(map(int, layout.split("+"))) - 1
    assert printed(tmp_path, "late", layout) == ["late [1]"] * 3 * others
