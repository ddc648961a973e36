"""What ranks read from standard input, and what they print."""

from __future__ import annotations

from pathlib import Path

import pytest

from integration.on_hosts import interpreter
from support.watchdog import run_program

PROGRAM = """
import os, sys
rank = os.environ.get("PMIX_RANK") or os.environ["PMI_RANK"]
os.write(1, f"{rank} {len(sys.stdin.read())}\\n".encode())
"""


@pytest.mark.long
@pytest.mark.parametrize("library", ["openmpi", "mpich"])
def test_rank_0_reads_all_of_it_and_others_an_end_of_file(library: str, tmp_path: Path) -> None:
    (tmp_path / "job.py").write_text(PROGRAM)
    words = ["-m", "localsgd.cli", "run", "-n", "2", str(tmp_path / "job.py")]
    ended = run_program([interpreter(library), *words], input="12345678\n" * 20_000)
    assert ended.returncode == 0, ended.stderr
    assert sorted(ended.stdout.splitlines()) == ["0 180000", "1 0"]


@pytest.mark.long
@pytest.mark.parametrize("library", ["openmpi", "mpich"])
def test_a_shell_script_reads_it_to_its_end(library: str) -> None:
    words = ["-m", "localsgd.cli", "run", "-n", "2", "wc", "-c"]
    ended = run_program([interpreter(library), *words], input="12345678\n" * 20_000)
    assert ended.returncode == 0, ended.stderr
    assert sorted(ended.stdout.split()) == ["0", "180000"]


@pytest.mark.long
@pytest.mark.parametrize("library", ["openmpi", "mpich"])
def test_lines_of_several_ranks_are_not_mixed(library: str, tmp_path: Path) -> None:
    (tmp_path / "job.py").write_text(
        "import localsgd\nrank = localsgd.world().rank\n"
        "for step in range(1000):\n    print('step', step, 'of rank', rank)\n"
    )
    words = ["-m", "localsgd.cli", "run", "-n", "2", str(tmp_path / "job.py")]
    ended = run_program([interpreter(library), *words])
    wanted = [f"step {step} of rank {rank}" for rank in range(2) for step in range(1000)]
    assert sorted(ended.stdout.splitlines()) == sorted(wanted)
