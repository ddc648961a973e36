"""Programs of users of FSDP2 and tensor parallelism train with localsgd, over MPI and gloo."""

from __future__ import annotations

import sys
from pathlib import Path

import pytest

from support.forked import run_job
from support.watchdog import run_program

PROGRAMS = Path(__file__).with_name("sharded_programs.py")


def under_mpi(words: list[object], ranks: int) -> str:
    ended = run_program([sys.executable, "-m", "localsgd.cli", "run", "-n", ranks, *words])
    assert ended.returncode == 0, ended.stderr
    return ended.stdout


@pytest.mark.long
@pytest.mark.parametrize(
    ("launch", "ranks", "name"),
    [
        (under_mpi, 4, "fsdp2"),
        (run_job, 4, "fsdp2"),
        (under_mpi, 4, "tensor_parallel"),
        (run_job, 8, "both"),
    ],
)
def test_workers_learn_and_end_with_the_same_weights(launch, ranks: int, name: str) -> None:
    printed = launch([PROGRAMS, name], ranks)
    workers = [tuple(map(float, line.split())) for line in printed.splitlines()]
    assert len(workers) == 2
    assert all(after < before - 1 for before, after, _ in workers)
    assert workers[0][2] == workers[1][2]
