"""The share of the slow tests that CI runs."""

from shares import chosen

GROUPS = [["single"], [f"case {it}" for it in range(9)]]


def test_each_test_runs_at_every_commit_and_each_case_at_some():
    runs = [chosen(GROUPS, f"commit {it}", one_in=4) for it in range(30)]
    assert all("single" in run and len(run) == 1 + 3 for run in runs)
    assert set().union(*runs) == chosen(GROUPS, "", one_in=1) == {*GROUPS[0], *GROUPS[1]}
