"""Programs that use MPI themselves: their calls, communicators, pools and exits."""

from __future__ import annotations

import sys

import numpy as np
import pytest

import localsgd
from cli.jobs import run
from integration.on_hosts import hosts_up, interpreter
from localsgd.cli.launcher import find_mpirun
from localsgd.comm.groups import world as start
from support.watchdog import JOB_S, run_program

pytestmark = pytest.mark.main

TRAIN = """

import numpy as np
import localsgd
from localsgd import Arena, LocalSGD, optim, world

def train(target, comm=None):
    params = Arena({"w": np.zeros(1)}, comm)
    training = LocalSGD(optim.SGD(params, lr=1.0), period=2)
    for _ in range(4):
        params.grad["w"] += params["w"] - target
        training.step()
    return params["w"].item()
"""


def job(tmp_path, program, ranks, *words, library="openmpi", options=()):
    (tmp_path / "job.py").write_text(program)
    command = ["run", "-n", str(ranks), *options, *words, str(tmp_path / "job.py")]
    return run(*command, python=interpreter(library))


EXITS = """
import sys, time
from mpi4py import MPI
import localsgd
from localsgd.comm.transports import mpi_ending

mpi_ending._GRACE_S = 0.1
rank = localsgd.world().rank
if rank == 1:
    {}
{}
print("the end")
"""
WAITS = "MPI.COMM_WORLD.Barrier()"


@pytest.mark.long
@pytest.mark.parametrize("library", ["openmpi", "mpich"])
def test_a_rank_that_exits_with_an_error_ends_those_in_an_mpi_call(tmp_path, library):
    ended = job(tmp_path, EXITS.format("raise SystemExit(3)", WAITS), 2, library=library)
    assert ended.returncode == 3 and not ended.stdout, ended.stderr
    assert "rank 1 ended with exit code 3" in ended.stderr


@pytest.mark.long
@pytest.mark.parametrize(
    ("first", "second", "code"),
    [
        ("sys.exit('no data')", WAITS, 1),
        ("exit(4)", WAITS, 4),
        ("try: sys.exit(5)\n    except SystemExit: pass", "if rank == 0: time.sleep(1)", 0),
    ],
)
def test_under_a_plain_mpirun_too_unless_the_exit_is_caught(tmp_path, first, second, code):
    plain = find_mpirun().job([sys.executable, "-c", EXITS.format(first, second)], 2)
    ended = run_program(plain.command, env=plain.environment)
    assert (ended.returncode, ended.stdout.count("the end")) == (code, 0 if code else 2)


SPLIT = """
from mpi4py import MPI
everyone = MPI.COMM_WORLD
color = everyone.rank // 2
own, comm = everyone.Split(color), world().split(color)
assert (own.rank, own.size) == (comm.rank, comm.size)
# A receive of any message must not get those of localsgd.
pending = everyone.irecv(source=MPI.ANY_SOURCE, tag=MPI.ANY_TAG)
found = train(10.0 * everyone.rank, comm)
everyone.send("mine", (everyone.rank + 1) % 3)
assert pending.wait() == "mine" and own.allgather(found) == [found] * own.size
assert train(10.0 * everyone.rank, own) == found
found = everyone.gather(found)
if everyone.rank == 0:
    print(found)
"""


@pytest.mark.long
@pytest.mark.parametrize("library", ["openmpi", "mpich"])
def test_groups_train_beside_the_communicators_of_the_program(tmp_path, library):
    ended = job(tmp_path, TRAIN + SPLIT, 3, library=library, options=["--layout", "1+2"])
    assert (ended.returncode, ended.stdout) == (0, "[5.0, 5.0, 20.0]\n"), ended.stderr


# Open MPI's barrier has synchronous sends too. The file stands for a collective of gloo or NCCL.
SYNCHRONOUS_SENDS = """
import itertools, pathlib, sys, time
import numpy as np
import localsgd

localsgd.PeriodicModelAverager(1).average_parameters([np.zeros(100_000)])
from mpi4py import MPI

comm = MPI.COMM_WORLD
for sender, receiver in itertools.permutations(range(comm.size), 2):
    sent = pathlib.Path(sys.argv[1], f"{sender}-{receiver}")
    if comm.rank == sender:
        comm.Ssend(b"", receiver)
        sent.touch()
    elif comm.rank == receiver:
        comm.Recv(bytearray(), sender)
        deadline = time.monotonic() + 20
        while not sent.exists():
            assert time.monotonic() < deadline, f"rank {sender} still waits for rank {receiver}"
            time.sleep(0.001)
"""


@pytest.mark.long
def test_a_synchronous_send_ends_without_further_mpi_calls_of_its_receiver(tmp_path):
    """In the first round, many pairs of hosts connect from both ends at once."""
    with hosts_up([1] * 8) as hosts:
        command = [sys.executable, "-c", SYNCHRONOUS_SENDS, str(tmp_path)]
        ended = hosts.run(command, timeout_s=JOB_S)
    assert ended.returncode == 0, ended.stderr
    assert len([*tmp_path.iterdir()]) == 8 * 7


POOL = """
from mpi4py.futures import MPIPoolExecutor
size = world().size
if __name__ == "__main__":
    with MPIPoolExecutor(2) as pool:
        print(size, list(pool.map(train, [10.0, 20.0, 30.0])))
"""
OF_RANKS = """
from mpi4py.futures import MPICommExecutor
before = train(2.0 * world().rank)
with MPICommExecutor() as pool:
    found = pool and list(pool.map(train, [10.0, 20.0, 30.0]))
after = train(4.0 * world().rank)
if found:
    assert (before, after) == (2.0, 4.0)
    print(1, found)
"""


@pytest.mark.long
@pytest.mark.parametrize(
    ("program", "ranks", "words"),
    [
        (POOL, 1, []),
        (POOL, 1, ["--hosts", "localhost:3"]),
        (f"world()\n{POOL}", 1, []),
        (f"world()\n{POOL}", 1, ["--hosts", "localhost:3"]),
        (POOL, 3, ["-m", "mpi4py.futures"]),
        (OF_RANKS, 3, []),
    ],
    ids=[
        "spawned",
        "on named hosts",
        "after world",
        "after world on named hosts",
        "-m mpi4py.futures",
        "MPICommExecutor",
    ],
)
def test_each_task_of_a_pool_trains_alone_and_the_pool_closes(tmp_path, program, ranks, words):
    ended = job(tmp_path, TRAIN + program, ranks, *words)
    assert (ended.returncode, ended.stdout) == (0, "1 [10.0, 20.0, 30.0]\n"), ended.stderr
    assert "trains alone" not in ended.stderr


@pytest.mark.parametrize(
    ("variables", "advice"),
    [
        ({"SLURM_STEP_NUM_TASKS": "4"}, "srun --mpi=pmix"),
        ({"SUBMITIT_LOCAL_NTASKS": "4"}, "localsgd run"),
        ({"WORLD_SIZE": "4", "TORCHELASTIC_RUN_ID": "a"}, "localsgd.torch.world()"),
    ],
)
def test_tasks_that_are_not_connected_are_refused_in_every_call(monkeypatch, variables, advice):
    monkeypatch.setattr(start, "_WORLDS", {})
    for name, value in variables.items():
        monkeypatch.setenv(name, value)
    for call in (localsgd.world, lambda: localsgd.PeriodicModelAverager(4)):
        with pytest.raises(RuntimeError, match=r"one of 4 .* set LOCALSGD_HOSTS=1") as raised:
            call()
        assert advice in str(raised.value)


def test_unconnected_tasks_may_train_with_their_own_workers(monkeypatch):
    def train(comm):
        params = localsgd.Arena({"w": np.zeros(1)}, comm)
        training = localsgd.AutoSGD(localsgd.optim.SGD(params, lr=1.0))
        params.grad["w"] += 1
        training.step()
        return params["w"].item()

    monkeypatch.setattr(start, "_WORLDS", {})
    monkeypatch.setenv("SLURM_STEP_NUM_TASKS", "4")
    assert [train(localsgd.solo()), *localsgd.run_threads(2, train)] == [-1, -1, -1]


def test_info_shows_that_tasks_are_not_connected(monkeypatch):
    monkeypatch.setenv("SLURM_STEP_NUM_TASKS", "4")
    ended = run_program([sys.executable, "-m", "localsgd.cli", "info"])
    assert ended.returncode == 0 and "not connected" in ended.stdout, ended.stderr


@pytest.mark.parametrize(
    ("variables", "warnings"),
    [
        ({"SLURM_STEP_NUM_TASKS": "4", "LOCALSGD_HOSTS": "1"}, 0),
        # The shell of ``srun --pty``, whose children also have the second variable.
        ({"SLURM_STEP_NUM_TASKS": "4", "SLURM_PTY_PORT": "40000"}, 1),
        ({"SLURM_STEP_NUM_TASKS": "4", "OMPI_COMM_WORLD_SIZE": "1"}, 0),
        ({"SLURM_STEP_NUM_TASKS": "1"}, 0),
        # As in a batch script.
        ({"SLURM_NTASKS": "4", "SLURM_PROCID": "0"}, 0),
    ],
)
def test_a_task_that_may_be_meant_to_be_alone_is_a_group_of_one(
    monkeypatch, capsys, variables, warnings
):
    monkeypatch.setattr(start, "_WORLDS", {})
    for name, value in variables.items():
        monkeypatch.setenv(name, value)
    assert localsgd.world().size == localsgd.world(deadline_s=5).size == 1
    said = capsys.readouterr().err
    assert said.count("trains alone: it is one of 4") == warnings
