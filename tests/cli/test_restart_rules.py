"""When a job is restarted, and from where; ``test_restarts.py`` restarts real jobs."""

from __future__ import annotations

import pytest

from cli.jobs import invoke
from localsgd.cli.attempt import Ended
from localsgd.cli.hosts import Placement
from localsgd.cli.restarts import Restarts

HERE = Placement(3)


class Job:
    """Finds these placements in turn, and notes the pauses instead of waiting."""

    def __init__(self, restarts: Restarts, *placements: Placement) -> None:
        self.restarts = restarts
        self.pauses_s: list[float] = []
        self._placements = iter(placements)

    def after(self, ended: Ended, ran_s: float = 0.0) -> Placement | None:
        return self.restarts.after(ended, ran_s, lambda: next(self._placements, HERE), self._pause)

    def _pause(self, seconds: float) -> bool:
        if seconds > 0:
            self.pauses_s.append(seconds)
        return True


def said(capsys: pytest.CaptureFixture[str]) -> str:
    return capsys.readouterr().err


@pytest.mark.parametrize(
    ("code", "why"),
    [(2, "its arguments are wrong"), (75, "it was told to stop"), (127, "it was not found")],
)
def test_exit_codes_that_a_restart_would_not_change_are_final(
    code: int, why: str, capsys: pytest.CaptureFixture[str]
) -> None:
    assert Job(Restarts(3)).after(Ended(code)) is None
    assert "not started again: " in (words := said(capsys)) and why in words


@pytest.mark.parametrize("ended", [Ended(0), Ended(1, for_good=True)])
def test_a_job_that_has_finished_or_was_stopped_is_not_restarted(
    ended: Ended, capsys: pytest.CaptureFixture[str]
) -> None:
    assert Job(Restarts(3)).after(ended) is None
    assert said(capsys) == ""


def test_restarts_are_counted_since_the_last_new_checkpoint(capsys) -> None:
    job = Job(Restarts(2))
    steps = (3, 6, 9, 9, 9)
    assert [job.after(Ended(1, saved=step)) for step in steps] == [HERE] * 4 + [None]
    assert job.restarts.count == 4
    words = said(capsys)
    assert "started again, 2 of 2, from step 9, 3 ranks\n" in words
    assert words.endswith("not started again: all 2 restarts are used without a new checkpoint\n")


def test_checkpoints_that_were_saved_before_are_no_progress() -> None:
    job = Job(Restarts(2))
    assert [job.after(Ended(1, saved=step)) for step in (6, 3, 6, 3)] == [HERE] * 3 + [None]


def test_pauses_grow_until_there_is_a_new_checkpoint() -> None:
    job = Job(Restarts(9))
    for step in (3, *[-1] * 6, 6, -1):
        job.after(Ended(1, saved=step))
    assert job.pauses_s == [5, 20, 80, 320, 600, 600, 5]


def test_the_time_of_an_attempt_counts_as_pause() -> None:
    job = Job(Restarts(9))
    for _ in range(4):
        job.after(Ended(1, saved=3), ran_s=12.0)
    assert job.pauses_s == [8, 68]


def test_a_job_that_has_never_saved_is_given_up_after_two_failures_at_once(capsys) -> None:
    job = Job(Restarts(9))
    assert [job.after(Ended(1)) for _ in range(2)] == [HERE, None]
    assert job.pauses_s == []
    assert said(capsys).endswith("it has failed 2 times before its first checkpoint\n")


def test_a_job_that_has_resumed_an_earlier_one_has_all_its_tries(capsys) -> None:
    job = Job(Restarts(3))
    job.restarts.runs.note("resumed", 40, "/runs/a")
    assert [job.after(Ended(1)) for _ in range(4)] == [HERE] * 3 + [None]
    assert "3 of 3, from step 40" in said(capsys)


def test_a_lost_host_is_left_out_and_is_no_failure_of_the_program(capsys) -> None:
    all_hosts = Placement(6, ("a:2", "b:2", "c:2"))
    job = Job(Restarts(3), *(all_hosts.without(lost) for lost in ("b", "ab", "abc")))
    assert str(job.after(Ended(1, lost=["b"]))) == "4 ranks on a:2,c:2"
    assert str(job.after(Ended(1, lost=["a"]))) == "2 ranks on c:2"
    assert job.after(Ended(1, lost=["c"])) is None
    assert said(capsys).endswith("not started again: no host is left\n")


@pytest.mark.parametrize("most", [2, 3])
def test_each_try_asks_for_min_hosts_again(most: int, capsys) -> None:
    both = Placement(2, ("a", "b"))
    job = Job(Restarts(most, min_hosts=2), both.without("b"), both.without("b"), both)
    assert job.after(Ended(1, lost=["b"], saved=3)) == (both if most == 3 else None)
    assert job.pauses_s == [5, 20][: most - 1]
    last = "3 of 3, from step 3, 2 ranks on a,b" if most == 3 else "and only a can be used"
    assert said(capsys).endswith(f"{last}\n")


@pytest.mark.parametrize(
    ("options", "why"),
    [
        (["-n", "2", "--restarts", "1"], "must come with --restarts, and with --hosts"),
        (["--hosts", "localhost:2"], "must come with --restarts"),
        (["--hosts", "localhost:2", "--restarts", "1"], "must be at most the 1 hosts, got 2"),
    ],
)
def test_min_hosts_is_refused_where_it_cannot_hold(options: list[str], why: str) -> None:
    code, output = invoke("run", "--min-hosts", "2", *options, "true")
    assert code == 2 and why in output
