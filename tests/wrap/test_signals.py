"""A program's signal handlers under ``wrap``, while its hosts are at different steps."""

import pytest

from support.wrapped_jobs import run_signaled

pytestmark = [pytest.mark.main, pytest.mark.ci]


@pytest.mark.long
@pytest.mark.parametrize(("name", "hosts"), [("SIGTERM", "2+2"), ("SIGINT", "2")])
def test_all_ranks_see_a_signal_once_in_the_step_after_the_fastest(tmp_path, name, hosts):
    found, _ = run_signaled(tmp_path, "stops", name, hosts=hosts)
    assert all(seen == [8] for seen in found), found


@pytest.mark.long
def test_a_later_signal_is_held_again(tmp_path):
    (slow, fast), _ = run_signaled(tmp_path, "continues")
    assert slow == fast and slow[0] >= 7 and slow[1] >= slow[0] + 7


@pytest.mark.long
def test_a_signal_arrives_without_further_steps_and_a_second_one_at_once(tmp_path):
    (first, second), _ = run_signaled(tmp_path, "without_steps")
    assert first == {"alone": [0, 1], "all": [0, 1], "twice": [2, 2]}
    assert second == {"alone": [0, 0], "all": [0, 1], "twice": [0, 0]}


def test_without_a_handler_nothing_changes(tmp_path):
    assert run_signaled(tmp_path, "without_handler")[0] == [True, True]
