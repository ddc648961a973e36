"""A fault in a planned round of MPI processes has the message that it has in any other round."""

import re
import sys
from pathlib import Path

import pytest

from support.kernels import require_kernels
from support.watchdog import run_program

JOB = Path(__file__).with_name("planned_faults_job.py")
# For each kind of buffer, the number of the collective that is the round after step 4.
COLLECTIVES = {"small": 6, "staged": 6, "shared": 11}


def printed(folder, fault, kinds=COLLECTIVES, options=()):
    """The lines that the ranks report."""
    require_kernels()
    launch = [sys.executable, "-m", "localsgd.cli", "run", *options, "-n", "2"]
    ended = run_program([*launch, JOB, fault, *kinds], cwd=folder)
    assert ended.returncode == 0, ended.stdout + ended.stderr
    return [line for line in masked(ended.stdout) if line.startswith("rank ")]


def masked(text):
    """The lines, with N for times and process numbers."""
    return re.sub(r"[\d.]+(?= s\b)|(?<=process )\d+", "N", text).splitlines()


def round_after(step, kind):
    return f'allreduce "round after step {step}" (collective {COLLECTIVES[kind] + step - 4})'


def death(kind, last_step):
    return (
        f"rank 0 in planned {kind} round 4: RankFailure: rank 1 (process N) has died; it was last "
        f"seen in {round_after(last_step, kind)}"
    )


@pytest.mark.faults
def test_a_killed_rank_is_named_with_its_last_round(tmp_path):
    lines = printed(tmp_path, "killed", options=["--fault-tolerant"])
    assert lines == [death(kind, 3) for kind in COLLECTIVES]


@pytest.mark.faults
@pytest.mark.parametrize("kind", ["staged", "shared"])
def test_a_rank_that_is_killed_between_the_barriers_of_a_round_is_named(tmp_path, kind):
    lines = printed(tmp_path, "killed_after_entering", [kind], ["--fault-tolerant"])
    assert lines == [death(kind, 4)]


@pytest.mark.faults
def test_a_stopped_rank_is_named_at_the_deadline(tmp_path):
    assert printed(tmp_path, "stopped") == [
        f"rank 0 in planned {kind} round 4: RankSilent: waited N s (deadline N s) in "
        f"{round_after(4, kind)} for rank 1: rank 1 finished {round_after(3, kind)} N s ago and is "
        "computing at step 3 (process N is stopped)"
        for kind in COLLECTIVES
    ]


@pytest.mark.long
def test_a_late_rank_is_named_and_the_round_continues(tmp_path):
    lines = printed(tmp_path, "late")
    assert lines == [f"rank 0 in planned {kind} round 4: waiting" for kind in COLLECTIVES]
    messages = "\n".join(masked((tmp_path / "stderr").read_text()))
    for kind in COLLECTIVES:
        assert (
            f"localsgd: rank 0 has waited N s in {round_after(4, kind)} for rank 1:\n"
            f"  rank 1 finished {round_after(3, kind)} N s ago and is computing at step"
        ) in messages
    assert messages.count("localsgd: rank 0 continues after N s") >= len(COLLECTIVES)


@pytest.mark.faults
def test_ctrl_c_ends_the_wait_and_the_other_rank_learns_of_it(tmp_path):
    """A small round has one barrier, which rank 0 has entered, so rank 1 completes it."""
    expected = []
    for kind, step in {"small": 5, "staged": 4, "shared": 4}.items():
        expected += [
            f"rank 0 in planned {kind} round 4: KeyboardInterrupt: ",
            f"rank 1 in planned {kind} round {step}: RankFailure: rank 0 failed: "
            "KeyboardInterrupt: ",
        ]
    assert sorted(printed(tmp_path, "interrupted")) == sorted(expected)
