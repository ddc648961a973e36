"""Ranks do not wait silently for the others to start MPI, or to end."""

from __future__ import annotations

import math

import pytest

from cli.jobs import run
from integration.on_hosts import interpreter
from localsgd.comm.waiting import Patience

pytestmark = pytest.mark.main

HANGS = "if os.environ.get('PMIX_RANK', os.environ.get('PMI_RANK')) == '1': signal.pause()\n"
# The deadline is set late, so that a slow start on a busy machine does not count for the end.
PROGRAMS = {
    "start": f"os.environ['LOCALSGD_DEADLINE_S'] = '2'\n{HANGS}localsgd.world()",
    "end": f"localsgd.world()\nos.environ['LOCALSGD_DEADLINE_S'] = '2'\n{HANGS}",
}


@pytest.mark.long
@pytest.mark.parametrize(
    ("phase", "library", "what"),
    [
        ("start", "openmpi", "all ranks to call world()"),
        ("start", "mpich", "all ranks to call world()"),
        ("end", "openmpi", "the other ranks to end"),
        ("end", "mpich", "the other ranks to end"),
    ],
)
def test_a_rank_that_hangs_is_reported_and_ends_the_job(tmp_path, phase, library, what):
    script = tmp_path / "job.py"
    script.write_text(f"import os, signal, localsgd\n{PROGRAMS[phase]}")
    ended = run("run", "-n", "2", str(script), python=interpreter(library))
    assert ended.returncode != 0
    waiting, last = [line for line in ended.stderr.splitlines() if what in line]
    assert "rank 0 has waited" in waiting and "(deadline 2 s)" in last


def test_without_a_given_deadline_a_rank_may_work_alone_for_any_time(monkeypatch):
    monkeypatch.delenv("LOCALSGD_DEADLINE_S", raising=False)
    patience = Patience.of_job()
    assert (patience.say_after_s(0.0), patience.fail_after_s(0.0)) == (30.0, math.inf)
