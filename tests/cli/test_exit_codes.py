"""A job's exit code is that of its failure, and no rank waits for one that has ended."""

from __future__ import annotations

import os
import re
import sys
from functools import partial
from pathlib import Path

import pytest

from cli.jobs import run
from integration.on_hosts import hosts_up, interpreter
from support.watchdog import run_program
from testbed.enter import AGENT, TEMPORARY
from testbed.launch import settings

TRAINING = """
import ctypes, os, sys
import numpy as np
from localsgd import Arena, DiLoCo, Survival, optim, world

comm = world()
rank = comm.rank
params = Arena({"w": np.zeros(3)}, comm)
training = DiLoCo(optim.SGD(params, lr=0.1), 2)
survival = Survival(training)
for step in range(12):
    lose(rank, step)
    training.step()
training.flush()
if comm.rank == 0:
    print("ended with", comm.size, flush=True)
"""


def ended(
    tmp_path: Path, program: str, *options: str, ranks: int = 2, library: str = "openmpi"
) -> tuple[int, str]:
    """Exit code and output."""
    path = tmp_path / "job.py"
    path.write_text(program)
    found = run("run", "-n", str(ranks), *options, str(path), python=interpreter(library))
    return found.returncode, found.stdout + found.stderr


@pytest.mark.long
def test_ranks_that_exit_in_any_way_are_lost_to_a_fault_tolerant_job(tmp_path: Path) -> None:
    lose = (
        "def lose(rank, step):\n"
        "    if (rank, step) == (0, 3):\n"
        "        os._exit(4)\n"
        "    if (rank, step) == (1, 7):\n"
        "        ctypes.CDLL(None).exit(1)\n"
    )
    code, said = ended(tmp_path, lose + TRAINING, "--fault-tolerant", ranks=3)
    assert code == 0 and "ended with 1\n" in said, said
    # As they were started, though the second was rank 0 by then.
    first, second = re.findall(r"localsgd: (lost rank \d in step \d) \((rank \d) .*; (.*)\n", said)
    assert first == ("lost rank 0 in step 4", "rank 0", "2 workers left")
    assert second == ("lost rank 1 in step 8", "rank 1", "1 worker left")


@pytest.mark.long
@pytest.mark.parametrize(("last", "code"), [("raise OSError('disk full')", 1), ("sys.exit(3)", 3)])
def test_a_fault_tolerant_job_fails_if_a_rank_fails_after_the_last_round(
    tmp_path: Path, last: str, code: int
) -> None:
    """As when the final model cannot be saved: the others have trained to the end."""
    end = f"if comm.rank == 0:\n    {last}\n"
    program = f"def lose(*_): pass\n{TRAINING}{end}"
    found, said = ended(tmp_path, program, "--fault-tolerant")
    assert found == code and "ended with 2\n" in said, said


LATE_REPLACEMENT = """
import os, pathlib, time
import numpy as np
from localsgd import Arena, DecoupledDiLoCo, optim, world

comm = world()
started = pathlib.Path(__file__).with_name("started")
if comm.called is not None:
    starter = os.getppid()
    started.touch()
    while os.getppid() == starter:
        time.sleep(0.01)
training = DecoupledDiLoCo(optim.SGD(Arena({"w": np.zeros(3)}, comm), lr=0.1), 2, 1)
while not started.exists():
    training.step()
    time.sleep(0.01)
    if (comm.rank, training.steps) == (1, 4):
        os._exit(4)
"""


@pytest.mark.long
@pytest.mark.parametrize(("last", "code"), [("training.flush()", 0), ("os._exit(4)", 1)])
def test_a_replacement_that_comes_too_late_does_not_decide_the_exit_code(tmp_path, last, code):
    found, said = ended(tmp_path, LATE_REPLACEMENT + last, "--fault-tolerant", "--respawn")
    assert found == code and "the job cannot be joined" in said, said


@pytest.mark.parametrize("library", ["openmpi", "mpich"])
def test_a_job_has_the_exit_code_of_the_rank_that_exited_first(
    tmp_path: Path, library: str
) -> None:
    """The other one ends the job, since it cannot continue."""
    lose = "def lose(rank, step):\n    if (rank, step) == (1, 3):\n        sys.exit(5)\n"
    code, said = ended(tmp_path, lose + TRAINING.replace("survival =", "#"), library=library)
    assert code == 5 and "rank 0 then raised" in said, said


@pytest.mark.long
@pytest.mark.parametrize("library", ["openmpi", "mpich"])
@pytest.mark.parametrize("first", ["sys.exit(0)", "raise ImportError('no such library')"])
def test_a_rank_that_ends_before_world_ends_the_job(
    tmp_path: Path, library: str, first: str
) -> None:
    program = (
        "import os, sys\n"
        "if '1' in (os.environ.get('PMIX_RANK'), os.environ.get('PMI_RANK')):\n"
        f"    {first}\n"
        "import localsgd\n"
        "localsgd.world()\n"
    )
    found, said = ended(tmp_path, program, library=library)
    assert found == 1, said
    assert "rank 1 ended before world()" in said or "ImportError: no such library" in said


WITH_MPI4PY = """
import sys
from mpi4py import MPI
try:
    sys.exit(9)
except SystemExit:
    MPI.COMM_WORLD.Barrier()
if "well" in sys.argv:
    raise SystemExit
if MPI.COMM_WORLD.rank == 1:
    if "exit" in sys.argv:
        sys.exit(3)
    raise KeyError("no such batch")
MPI.COMM_WORLD.Barrier()
"""


@pytest.mark.long
@pytest.mark.parametrize("library", ["openmpi", "mpich"])
def test_an_error_ends_a_job_that_uses_mpi4py_alone(tmp_path: Path, library: str) -> None:
    code, said = ended(tmp_path, WITH_MPI4PY, library=library)
    assert code == 1 and said.count("KeyError: 'no such batch'") == 1, said


@pytest.mark.long
@pytest.mark.parametrize("library", ["openmpi", "mpich"])
def test_an_error_ends_a_job_whose_shell_script_starts_python(tmp_path: Path, library: str) -> None:
    """The user's own ``sitecustomize`` still runs."""
    (tmp_path / "sitecustomize.py").write_text("print('customized')\n")
    (tmp_path / "job.py").write_text(WITH_MPI4PY)
    job = tmp_path / "job.sh"
    job.write_text(f'#!/bin/sh\nexec {interpreter(library)} {tmp_path}/job.py "$@"\n')
    job.chmod(0o755)
    for arguments, code in ([], 1), (["exit"], 3), (["well"], 0):
        found = run(
            *("run", "-n", "2", str(job), *arguments),
            python=interpreter(library),
            environment={"PYTHONPATH": str(tmp_path)},
        )
        assert found.returncode == code, found.stderr
        assert found.stderr.count("KeyError: 'no such batch'") == (code == 1)
        assert "customized" in found.stdout


# The testbed's agent, on hosts that have temporary files of their own.
OWN_FILES = f"""#!/bin/sh
host=$1; shift
words=$(python3 -c 'import shlex, sys; print(shlex.join(sys.argv[1:]))' "$@")
exec {AGENT} "$host" "unshare -m sh -c 'mount -t tmpfs none {TEMPORARY}; eval \\"\\$*\\"' x $words"
"""


@pytest.mark.long
def test_the_exit_code_counts_ranks_of_other_hosts(tmp_path: Path) -> None:
    """With the rank of the first host lost, only one on another host can end the job well."""
    agent = tmp_path / "agent"
    agent.write_text(OWN_FILES)
    agent.chmod(0o755)
    env = {**os.environ, **settings("openmpi"), "PRTE_MCA_plm_ssh_agent": str(agent)}
    words = [interpreter("openmpi"), "-m", "localsgd.cli", "run", "-n", "2"]
    with hosts_up([1, 1]) as hosts:
        run_on_first = partial(hosts.command_on, 0)
        for lost, code in ((0,), 0), ((0, 1), 1):
            job = tmp_path / "job.py"
            lose = f"def lose(rank, step):\n    if step == 5 and rank in {lost}: raise OSError\n"
            job.write_text(lose + TRAINING)
            options = ["--fault-tolerant", "--hosts", "h0:1,h1:1", str(job)]
            found = run_program(run_on_first([*words, *options]), env=env, cwd=tmp_path)
            assert found.returncode == code, found.stdout + found.stderr
            assert "\x1e" not in found.stderr


@pytest.mark.long
def test_the_exit_code_of_a_shell_script_counts_in_a_fault_tolerant_job(tmp_path: Path) -> None:
    (tmp_path / "job.py").write_text(
        "import localsgd, sys\ncomm = localsgd.world()\ncomm.barrier()\n"
        "if sys.argv[1] == 'all' or comm.rank == 1:\n    raise OSError\ncomm.shrink()\n"
    )
    job = tmp_path / "job.sh"
    job.write_text(f"#!/bin/sh\n{sys.executable} {tmp_path}/job.py $1\n")
    job.chmod(0o755)
    codes = [
        run("run", "-n", "2", "--fault-tolerant", str(job), who).returncode for who in ("1", "all")
    ]
    assert codes == [0, 1]
