"""When a job is restarted, and from where; ``test_restarts.py`` restarts real jobs."""

from __future__ import annotations

import pytest

from cli.jobs import invoke
from localsgd.cli.attempt import Ended
from localsgd.cli.hosts import Placement
from localsgd.cli.supervise import Restarts

HERE = Placement(3)


def said(capsys: pytest.CaptureFixture[str]) -> str:
    return capsys.readouterr().err


@pytest.mark.parametrize(
    ("code", "why"),
    [(2, "its arguments are wrong"), (75, "it was told to stop"), (127, "it was not found")],
)
def test_exit_codes_that_a_restart_would_not_change_are_final(
    code: int, why: str, capsys: pytest.CaptureFixture[str]
) -> None:
    assert Restarts(3).after(Ended(code), HERE) is None
    assert "not started again: " in (words := said(capsys)) and why in words


@pytest.mark.parametrize("ended", [Ended(0), Ended(1, for_good=True)])
def test_a_job_that_has_finished_or_was_stopped_is_not_restarted(
    ended: Ended, capsys: pytest.CaptureFixture[str]
) -> None:
    assert Restarts(3).after(ended, HERE) is None
    assert said(capsys) == ""


def test_a_job_that_saves_is_restarted_up_to_the_limit(
    capsys: pytest.CaptureFixture[str],
) -> None:
    restarts = Restarts(2)
    assert [restarts.after(Ended(1, saved=step), HERE) for step in (3, 6, 9)] == [HERE, HERE, None]
    assert restarts.count == 2
    words = said(capsys)
    assert "started again, 2 of 2, from step 6, 3 ranks\n" in words
    assert words.endswith("not started again: all 2 restarts are used\n")


def test_a_job_is_given_up_after_two_failures_without_a_new_checkpoint(
    capsys: pytest.CaptureFixture[str],
) -> None:
    restarts = Restarts(9)
    assert [restarts.after(Ended(1, saved=3), HERE) for _ in range(3)] == [HERE, HERE, None]
    assert said(capsys).endswith("not started again: 2 times in a row it saved nothing new\n")


def test_a_lost_host_is_left_out_and_does_not_count_as_a_failure() -> None:
    restarts, placement = Restarts(9), Placement(6, ("a:2", "b:2", "c:2"))
    for lost, left in (("b", "4 ranks on a:2,c:2"), ("a", "2 ranks on c:2")):
        found = restarts.after(Ended(1, lost=[lost], saved=3), placement)
        assert found is not None and str(found) == left
        placement = found
    assert restarts.after(Ended(1, lost=["c"], saved=3), placement) is None


def test_a_job_is_not_restarted_on_fewer_than_min_hosts(capsys: pytest.CaptureFixture[str]) -> None:
    restarts = Restarts(9, min_hosts=2)
    left = restarts.after(Ended(1, lost=["b"]), Placement(3, ("a", "b", "c")))
    assert left == Placement(2, ("a", "c"))
    assert restarts.after(Ended(1, lost=["c"]), left) is None
    assert said(capsys).endswith("not started again: --min-hosts is 2, and only a can be used\n")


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
