"""MPI jobs in which a rank raises, dies, ends early or stays silent: nobody hangs, all is said."""

from __future__ import annotations

import os
import re
import sys
from pathlib import Path

import pytest

from support.marked import faults
from support.watchdog import run_program

pytestmark = pytest.mark.main

ROOT = Path(__file__).resolve().parents[2]
MPICH = Path(os.environ.get("LOCALSGD_MPICH_PYTHON", ROOT / ".venv-mpich/bin/python"))


def run_job(tmp_path: Path, body: str, *, ranks: int = 3, layout: str = "3") -> tuple[int, str]:
    """Exit code and output of a job whose ranks run ``body`` with ``comm`` in scope."""
    script = tmp_path / "job.py"
    script.write_text(
        "import os, signal, sys\n"
        "import numpy as np\n"
        "import localsgd\n"
        "comm = localsgd.world(deadline_s=100)\n"
        "buffer = comm.allocate(1000, np.float32)\n"
        "buffer[...] = comm.rank\n"
        "comm.allreduce(buffer, 'mean')\n"
        f"{body}\n"
    )
    command = [sys.executable, "-m", "localsgd.cli", "run", "-n", str(ranks), "--layout", layout]
    ended = run_program([*command, str(script)])
    return ended.returncode, ended.stdout + ended.stderr


@pytest.mark.long
@pytest.mark.parametrize("layout", ["2+1", *faults("3", "1+1+1")])
def test_what_fails_is_told_and_the_others_continue(layout: str) -> None:
    """The facts are in the job. At its end rank 1 stops itself, which ends it all the same."""
    command = [sys.executable, "-m", "localsgd.cli", "run", "-n", "3", "--layout", layout]
    ended = run_program([*command, Path(__file__).with_name("failing_job.py")])
    output = ended.stdout + ended.stderr
    assert "all that can continue has been tried" in ended.stdout, output
    assert ended.returncode != 0
    alone = layout == "1+1+1"
    assert output.count("localsgd: memory is not shared") == (not alone)
    why = "rank 1: cannot create a block of 800,000 bytes: [Errno 24] Too many open files"
    assert alone or why in output
    where = "it is computing, or was lost" if alone else "is stopped)"
    silent = rf"RankSilent: waited .* \(deadline 3 s\) .* for rank 1: .*{re.escape(where)}"
    assert "raised:" in output and re.search(silent, output), output


@pytest.mark.long
def test_a_rank_that_died_is_named_by_its_number_in_the_world(tmp_path: Path) -> None:
    """Rank 2 is rank 1 of a smaller group, on another host."""
    script = tmp_path / "job.py"
    script.write_text(
        "import os, signal\n"
        "import localsgd\n"
        "comm = localsgd.world()\n"
        "pair = comm.split(int(comm.rank > 0))\n"
        "if comm.rank == 2:\n"
        "    os.kill(os.getpid(), signal.SIGKILL)\n"
        "try:\n"
        "    pair.barrier()\n"
        "except localsgd.RankFailure as error:\n"
        "    print(error, error.ranks)\n"
        "comm.shrink()\n"
    )
    words = ["run", "--fault-tolerant", "-n", "3", "--layout", "1+1+1", script]
    ended = run_program([sys.executable, "-m", "localsgd.cli", *words])
    assert "rank 2 has died (1,)" in ended.stdout, ended.stdout + ended.stderr


@pytest.mark.faults
@pytest.mark.parametrize("layout", ["3", "2+1", "1+1+1"])
def test_rank_that_raises_ends_the_job_with_its_message(tmp_path: Path, layout: str) -> None:
    body = (
        "if comm.rank == 1:\n    raise KeyError('no such batch')\ncomm.barrier()\nprint('went on')"
    )
    code, output = run_job(tmp_path, body, layout=layout)
    assert code != 0
    assert "rank 1 raised:" in output
    assert "KeyError: 'no such batch'" in output
    assert "went on" not in output


@pytest.mark.faults
@pytest.mark.parametrize("library", ["openmpi", "mpich"])
def test_rank_that_raises_under_a_plain_mpirun_ends_the_job_with_its_message(
    tmp_path: Path, library: str
) -> None:
    """Rank 0 comes to no collective any more: it computes while rank 1 raises."""
    python = Path(sys.executable) if library == "openmpi" else MPICH
    script = tmp_path / "job.py"
    script.write_text(
        "import threading\n"
        "import localsgd\n"
        "comm = localsgd.world()\n"
        "comm.barrier()\n"
        "if comm.rank == 0:\n"
        "    threading.Event().wait()\n"
        "if comm.rank == 1:\n"
        "    raise KeyError('no such batch')\n"
        "comm.barrier()\n"
    )
    placing = ["--oversubscribe", "--bind-to", "none"] if library == "openmpi" else []
    allowed = {"OMPI_ALLOW_RUN_AS_ROOT": "1", "OMPI_ALLOW_RUN_AS_ROOT_CONFIRM": "1"}
    ended = run_program(
        [str(python.with_name("mpirun")), *placing, "-n", "3", str(python), str(script)],
        env={**os.environ, **allowed},
    )
    assert ended.returncode != 0
    assert "rank 1 raised:" in ended.stderr
    assert "KeyError: 'no such batch'" in ended.stderr


@pytest.mark.faults
@pytest.mark.parametrize("layout", ["3", "2+1"])
def test_rank_that_raises_while_others_have_no_data_ends_the_job(
    tmp_path: Path, layout: str
) -> None:
    body = (
        "arena = localsgd.Arena({'x': np.zeros(3)}, comm)\n"
        "training = localsgd.LocalSGD(localsgd.optim.SGD(arena, lr=1.0), 2)\n"
        "with training.uneven():\n"
        "    for step in range(4 * comm.rank):\n"
        "        if step == 5:\n"
        "            raise KeyError('no such batch')\n"
        "        training.step()\n"
        "print('went on')"
    )
    code, output = run_job(tmp_path, body, layout=layout)
    assert code != 0
    assert "rank 2 raised:" in output
    assert "KeyError: 'no such batch'" in output
    assert "went on" not in output


@pytest.mark.faults
@pytest.mark.parametrize("layout", ["3", "2+1"])
def test_killed_rank_ends_the_job(tmp_path: Path, layout: str) -> None:
    body = (
        "if comm.rank == 0:\n"
        "    os.kill(os.getpid(), signal.SIGKILL)\n"
        "comm.barrier()\n"
        "print('went on')"
    )
    code, output = run_job(tmp_path, body, layout=layout)
    assert code != 0
    assert "went on" not in output


@pytest.mark.faults
def test_rank_that_raises_after_the_end_of_mpi_says_so(tmp_path: Path) -> None:
    body = (
        "from mpi4py import MPI\n"
        "MPI.Finalize()\n"
        "if comm.rank == 1:\n"
        "    raise KeyError('no such file')"
    )
    code, output = run_job(tmp_path, body)
    assert code != 0
    assert "KeyError: 'no such file'" in output


@pytest.mark.faults
@pytest.mark.parametrize("wait", ["barrier()", "exchange({}, {2: buffer})"])
def test_rank_that_ends_early_is_named(tmp_path: Path, wait: str) -> None:
    code, output = run_job(tmp_path, f"if comm.rank == 2: sys.exit(0)\ncomm.{wait}")
    assert code != 0
    assert "RankFailure: rank 2 has closed the group or ended" in output


@pytest.mark.faults
@pytest.mark.parametrize(
    "earlier", ["", "localsgd.world(deadline_s=100)\n"], ids=["first", "again"]
)
def test_rank_that_does_not_ask_for_the_world_is_named(tmp_path: Path, earlier: str) -> None:
    script = tmp_path / "job.py"
    script.write_text(
        "import threading\n"
        "import localsgd\n"
        "from mpi4py import MPI\n"
        f"{earlier}"
        "if MPI.COMM_WORLD.rank == 1:\n"
        "    threading.Event().wait()\n"
        "localsgd.world(deadline_s=1)\n"
    )
    ended = run_program([sys.executable, "-m", "localsgd.cli", "run", "-n", "2", str(script)])
    assert ended.returncode != 0
    assert "(deadline 1 s) for rank 1: no response yet" in ended.stderr


@pytest.mark.faults
@pytest.mark.parametrize("layout", ["2+1", "1+1+1"])
def test_rank_that_ends_early_is_named_on_other_hosts(tmp_path: Path, layout: str) -> None:
    body = "if comm.rank == 2: sys.exit(0)\ncomm.barrier()"
    code, output = run_job(tmp_path, body, layout=layout)
    assert code != 0
    assert "rank 2 has closed the group or ended" in output


@pytest.mark.faults
@pytest.mark.parametrize("layout", ["2+1", "1+1+1"])
def test_messages_of_a_rank_that_ends_early_are_not_waited_for_on_other_hosts(
    tmp_path: Path, layout: str
) -> None:
    """Rank 2 sends one before; its later ones are awaited by rank 0, and by rank 1 behind it."""
    body = (
        "source, dest = (comm.rank - 1) % 3, (comm.rank + 1) % 3\n"
        "comm.exchange({dest: buffer}, {source: np.empty_like(buffer)})\n"
        "if comm.rank == 2: sys.exit(0)\n"
        "comm.exchange({}, {source: buffer})"
    )
    code, output = run_job(tmp_path, body, layout=layout)
    assert code != 0
    assert "rank 2 has closed the group or ended" in output


@pytest.mark.faults
@pytest.mark.parametrize("last", ["", "MPI.Finalize()", "if comm.rank == 1: MPI.Finalize()"])
def test_a_job_ends_without_a_word(tmp_path: Path, last: str) -> None:
    """What ranks announce as they leave is taken: UCX would warn of each that is not."""
    body = (
        "from mpi4py import MPI\n"
        "part = comm.split(0)\n"
        "if comm.rank == 0:\n"
        "    part.close()\n"
        f"{last}"
    )
    code, output = run_job(tmp_path, body, layout="1+1+1")
    # But for the launcher's, where there are fewer cores than ranks.
    said = [line for line in output.splitlines() if not line.startswith("localsgd: 3 ranks share")]
    assert (code, said) == (0, [])
