"""When a host counts as lost; a program stands in for ssh, and runs the shell here."""

from __future__ import annotations

import time
from pathlib import Path

import pytest

from localsgd.cli.host_watch import Agent, HostWatch

# An address that no machine has.
HOST = "198.51.100.8"
DEADLINE_S = 0.5
# The first connection ends after one question, and later logins fail.
SSH = """#!/bin/sh
[ -e "$0.used" ] && echo "{problem}" >&2 && exit 255
touch "$0.used"
head -n 1 | sh
"""


@pytest.mark.parametrize(
    ("problem", "pause_s", "expected"),
    [
        ("Permission denied (publickey).", 0.02, []),
        # A busy launcher sees a denial only when the next question is due.
        ("Permission denied (publickey).", DEADLINE_S / 2, []),
        ("No route to host", 0.02, [HOST]),
    ],
)
def test_a_host_that_denies_a_login_is_not_lost(
    tmp_path: Path, problem: str, pause_s: float, expected: list[str]
) -> None:
    ssh = tmp_path / "agent"
    ssh.write_text(SSH.format(problem=problem))
    ssh.chmod(0o755)
    watch = HostWatch([HOST], Agent("Open MPI", {"PRTE_MCA_plm_ssh_agent": str(ssh)}), DEADLINE_S)
    watch.note_answers()
    end_s = time.monotonic() + 4 * DEADLINE_S
    while time.monotonic() < end_s:
        lost = watch.look()
        time.sleep(pause_s)
    watch.forget([HOST])
    assert lost == expected
