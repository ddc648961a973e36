"""A fault-tolerant training and its checkpoints, which the program has not connected itself."""

import numpy as np
import pytest

from cli.jobs import run, script
from localsgd import (
    Arena,
    Checkpoints,
    DiLoCo,
    RankFailure,
    StreamingDiLoCo,
    every,
    optim,
    run_threads,
)
from localsgd.operations.checkpoint.folder import CheckpointFolder

METHODS = {
    "blocking": lambda inner, **options: DiLoCo(inner, 4, **options),
    "streaming": lambda inner, **options: StreamingDiLoCo(inner, 4, 2, **options),
}


def start(comm, method, folder, **options):
    params = Arena({"a": np.zeros(3), "b": np.zeros(2)}, comm)
    training = METHODS[method](optim.SGD(params, lr=0.1), **options)
    return params, training, Checkpoints(folder, {"training": training}, comm, when=every(5))


def trained(comm, method, folder, steps, lost_before=None, flushes=False):
    """Rank 2 is lost before a step, or after the last one. Returns the weights at the end."""
    is_victim = comm.rank == 2
    params, training, saves = start(comm, method, folder, fault_tolerant=True)
    with saves:
        for step in range(1, steps + 2):
            if is_victim and step == lost_before:
                raise KeyError
            if step <= steps:
                params.grad.flat[:] = step + comm.rank
                training.step()
                saves.after(step)
        if flushes:
            training.flush()
        return params.flat.tolist()


def resumed(method, folder):
    def work(comm):
        params, _, saves = start(comm, method, folder)
        with saves:
            return saves.load(), params.flat.tolist()

    return run_threads(2, work)


@pytest.mark.parametrize("method", METHODS)
def test_the_last_step_is_saved_whenever_a_worker_is_lost(tmp_path, method):
    for step in range(1, 14):
        folder = tmp_path / str(step)
        ends = run_threads(3, trained, method, folder, 12, step, fault_tolerant=True)
        assert resumed(method, folder) == [(12, end) for end in ends], step


@pytest.fixture
def writes_until_the_loss(monkeypatch):
    write = CheckpointFolder.write

    def write_or_wait(folder, comm, *arguments):
        if comm.size == 3:
            # Rank 2 never takes part, so this ends with its loss.
            while comm.rank != 2:
                comm.barrier()
            return
        write(folder, comm, *arguments)

    monkeypatch.setattr(CheckpointFolder, "write", write_or_wait)


@pytest.mark.parametrize("flushes", [False, True])
@pytest.mark.parametrize("steps", [5, 7], ids=["the last step", "an earlier step"])
def test_the_last_step_is_saved_if_a_worker_is_lost_while_all_write(
    tmp_path, writes_until_the_loss, steps, flushes
):
    ends = run_threads(3, trained, "blocking", tmp_path, steps, 6, flushes, fault_tolerant=True)
    assert resumed("blocking", tmp_path) == [(steps, end) for end in ends]


def test_waiting_for_a_checkpoint_that_was_lost_raises(tmp_path, writes_until_the_loss):
    def work(comm):
        _, training, saves = start(comm, "blocking", tmp_path, fault_tolerant=True)
        training.step()
        saves.save(1)
        if comm.rank == 2:
            raise KeyError
        training.flush()
        with pytest.raises(RankFailure):
            saves.wait()
        return comm.size

    assert run_threads(3, work, fault_tolerant=True) == [2, 2]


PREEMPTIBLE = """
import signal
import numpy as np
from localsgd import Arena, Checkpoints, DiLoCo, every, optim
training = DiLoCo(optim.SGD(Arena({"w": np.zeros(2)}), 0.1), 4, fault_tolerant=True)
parts = {"training": training}
with Checkpoints(sys.argv[1], parts, when=every(100), preemption=every(1)) as saves:
    for step in (1, 2, 3):
        if world.rank == 2 and step == 2:
            os.kill(os.getpid(), signal.SIGKILL)
        training.step()
        saves.after(step)
"""


@pytest.mark.faults
def test_a_check_for_preemption_survives_a_loss(tmp_path):
    folder = tmp_path / "saved"
    program = script(tmp_path, PREEMPTIBLE)
    ended = run("run", "-n", "3", "--fault-tolerant", program, str(folder))
    assert ended.returncode == 0, ended.stderr
    assert [path.name for path in folder.glob("step-*")] == ["step-000000003"]
