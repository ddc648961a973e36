"""The end of a job saves its last step, and a resumed job continues its counts."""

from contextlib import suppress

import numpy as np
import pytest

from checkpoint.saving import names
from localsgd import Arena, Checkpoints, LocalSGD, ModelAverager, every, optim, run_threads, solo

pytestmark = pytest.mark.main


class Job:
    """Rank r moves by r + 1 in each step."""

    def __init__(self, folder, comm, kind="arena"):
        self.comm = comm
        self.params = {"w": np.zeros(40)}
        if kind == "arena":
            self.params = Arena(self.params, comm)
            self.training = LocalSGD(optim.SGD(self.params, lr=1.0), period=4)
            self.averager = self.training.averager
            parts = {"training": self.training}
        else:
            self.averager = ModelAverager(every(4), comm)
            parts = {"params": self.params}
        self.history = {"loss": np.zeros(1)}
        self.saves = Checkpoints(folder, {**parts, "history": self.history}, comm, when=every(5))

    def step(self):
        if isinstance(self.params, Arena):
            self.params.grad["w"] -= self.comm.rank + 1
            self.training.step()
        else:
            self.params["w"] = self.params["w"] + self.comm.rank + 1
            self.averager.average_parameters(self.params)

    def train(self, until):
        for step in range((self.saves.load() or 0) + 1, until + 1):
            self.step()
            self.saves.after(step)

    def flush(self):
        self.averager.flush(self.params)

    def restore(self):
        self.params["w"][...] = 3.0


@pytest.mark.parametrize("kind", ["arena", "plain"])
def test_the_end_saves_the_flushed_last_step_so_a_second_job_trains_nothing(tmp_path, kind):
    def work(comm):
        job = Job(tmp_path, comm, kind)
        with job.saves:
            job.train(7)
            job.flush()
            job.history["loss"] += 1
        return job.params["w"][0], job.history["loss"][0]

    assert run_threads(2, work) == [(10.5, 1)] * 2
    assert run_threads(2, work) == [(10.5, 2)] * 2
    assert names(tmp_path) == ["5", "7"]


@pytest.mark.parametrize("kind", ["arena", "plain"])
@pytest.mark.parametrize(
    "ending", [["restore"], ["restore", "flush"], ["flush", "restore"], ["step", "flush"]], ids=str
)
def test_weights_that_have_changed_on_one_rank_are_not_saved(tmp_path, caplog, kind, ending):
    def work(comm):
        job = Job(tmp_path, comm, kind)
        with job.saves:
            job.train(6)
            for action in ending:
                if action != "restore" or comm.rank == 1:
                    getattr(job, action)()

    run_threads(2, work)
    assert names(tmp_path) == ["5"]
    assert "the last step, 6, is not saved: the weights have changed" in caplog.text


def test_ranks_that_end_at_different_steps_save_nothing_more(tmp_path, caplog):
    def work(comm):
        job = Job(tmp_path, comm)
        with job.saves:
            job.train(5 + comm.rank)

    run_threads(2, work)
    assert names(tmp_path) == ["5"]
    assert "the ranks have ended at different steps" in caplog.text


def test_closing_during_an_exception_saves_nothing_more(tmp_path):
    job = Job(tmp_path, solo())
    with suppress(KeyboardInterrupt):
        try:
            job.train(6)
            raise KeyboardInterrupt
        finally:
            job.saves.close()
    assert names(tmp_path) == ["5"]


def test_the_counts_of_rounds_and_bytes_continue_after_a_resume(tmp_path):
    def work(comm, folder, until):
        job = Job(tmp_path / folder, comm)
        with job.saves:
            job.train(until)
        return job.training.rounds, job.training.traffic.sent

    expected = run_threads(2, work, "whole", 17, hosts="1+1")
    run_threads(2, work, "resumed", 9, hosts="1+1")
    assert run_threads(2, work, "resumed", 17, hosts="1+1") == expected == [(4, 4 * 320)] * 2
