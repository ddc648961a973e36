"""Random sequences of calls in asynchronous training, which must obey three laws.

- Workers are equal after a flush.
- What was saved loads, on any number of workers, as it was.
- Nothing hangs.

Results depend on timing, so there is no formula to compare with. Each worker is a thread that takes
calls from a queue, and only some rules wait for them. ``LOCALSGD_SEQUENCES`` sets the number of
sequences, and ``LOCALSGD_SEED`` draws others.
"""

from __future__ import annotations

import os
import shutil
import tempfile
import threading
import warnings
from concurrent.futures import Future, wait
from contextlib import suppress
from pathlib import Path
from queue import SimpleQueue

import numpy as np
from hypothesis import HealthCheck, Phase, seed, settings
from hypothesis import strategies as st
from hypothesis.stateful import (
    RuleBasedStateMachine,
    initialize,
    precondition,
    rule,
    run_state_machine_as_test,
)

import localsgd
from localsgd import Merging, Quorum, RankFailure, ShardSampler, every, run_threads
from support.watchdog import WAIT_S
from support.workers import compute

LAYOUTS = st.sampled_from(["1", "2", "3", "4", "1+1", "1+2", "2+2"])
STEPS = st.lists(st.integers(0, 9), min_size=4, max_size=4)
OPTIONS = st.fixed_dictionaries(
    {
        "period": st.integers(3, 5),
        "fragments": st.integers(1, 3),
        "quorum": st.sampled_from([Quorum(), Quorum(1)]),
        "merging": st.sampled_from([Merging(), Merging("directions")]),
        "mixing": st.sampled_from([None, 0.0, 0.5]),
    }
)


class Lost(Exception):
    """Ends a worker."""


class ArrayModel:
    """Parameters ``a``, ``b`` and ``c``, of which ``c`` may be frozen, and a buffer."""

    package = localsgd

    def __init__(self, comm):
        self.params = localsgd.Arena({name: np.zeros(3) for name in "abc"}, comm)
        self.buffers = localsgd.Buffers({"mean": np.zeros(1)}, comm=comm)
        self.inner = localsgd.optim.SGD(self.params, lr=0.1, momentum=0.5)
        self.options, self.parts = {"buffers": self.buffers}, {"params": self.params}

    def values(self):
        return {name: array.tolist() for name, array in {**self.params, **self.buffers}.items()}

    def backward(self, target):
        self.params.grad.flat[:] = self.params.flat - target
        self.buffers["mean"][...] = target

    def freeze(self, is_frozen):
        self.inner.param_groups[0]["params"] = ["a", "b"] if is_frozen else ["a", "b", "c"]


class Worker:
    """A program with a training, a sampler and checkpoints.

    It is a part of its checkpoints, too, with the facts that must hold once they are loaded.
    """

    def __init__(self, kind, comm, folder, when, options, is_frozen):
        self.comm, self.model = comm, kind(comm)
        model, package = self.model, kind.package
        self.sampler = ShardSampler(24, 2, seed=0, comm=comm)
        model.freeze(is_frozen)
        options = {**options, **model.options, "comm": comm, "staleness": 10**9}
        self.training = package.DecoupledDiLoCo(model.inner, **options)
        self.witness = Witness(model, self.training, self.sampler)
        parts = {"training": self.training, "sampler": self.sampler, "witness": self.witness}
        self.saves = package.Checkpoints(folder, {**model.parts, **parts}, comm, when=every(when))

    def train(self, steps, *, poisons=False, skips=False):
        for _ in range(steps):
            batch = next(iter(self.sampler))
            self.model.backward(np.nan if poisons else batch.mean())
            self.training.record_samples(len(batch))
            (self.training.skip_step if skips else self.training.step)()
            self.saves.after(self.training.averager.step)

    def flush(self):
        self.training.flush()
        return self.model.values()

    def mean(self):
        return [mean.tolist() for mean in self.training.mean().values()]

    def save(self):
        self.saves.save(self.training.averager.step)
        self.saves.wait()
        return self.witness.state_dict()

    def load(self):
        step = self.saves.load()
        if step is not None:
            assert step == self.training.averager.step
            assert self.witness.state_dict() == self.witness.loaded
        return self.witness.loaded

    def freeze(self, is_frozen):
        self.model.freeze(is_frozen)
        self.train(1)

    def fail(self):
        raise Lost


class Witness:
    """Saves what it sees of a worker, and keeps what it loads."""

    def __init__(self, model, training, sampler):
        self.model, self.training, self.sampler, self.loaded = model, training, sampler, None

    def state_dict(self):
        # The end of an epoch is the same position as the start of the next one.
        position = self.sampler.epoch * self.sampler.samples + self.sampler.position
        step = self.training.averager.step
        return {"model": repr(self.model.values()), "step": step, "position": position}

    def load_state_dict(self, state):
        self.loaded = state


class Job:
    """Workers that run the calls of their queues. Replacements train until the job ends."""

    def __init__(self, hosts, make, *, respawn):
        size = sum(map(int, hosts.split("+")))
        self.queues = {rank: SimpleQueue() for rank in range(size)}
        self.failure, self.ends = Future(), threading.Event()
        options = {"hosts": hosts, "deadline_s": WAIT_S, "fault_tolerant": True, "respawn": respawn}

        def run():
            with suppress(Exception):
                run_threads(size, self.serve, make, dict(self.queues), **options)

        self.thread = threading.Thread(target=run, daemon=True)
        self.thread.start()
        self.on_all(lambda worker: None)

    def serve(self, comm, make, queues):
        try:
            if comm.called is not None:
                self.replace(comm, make)
                return
            queue = queues[comm.rank]
            worker = make(comm)
            for call, result in iter(queue.get, None):
                result.set_result(call(worker))
        except Lost:
            raise
        except BaseException as error:
            if not self.failure.done() and not self.ends.is_set():
                self.failure.set_exception(error)
            raise

    def replace(self, comm, make):
        # The job may have ended meanwhile.
        with suppress(RankFailure):
            worker = make(comm)
            while not self.ends.is_set():
                worker.train(1)
                compute()
            worker.flush()

    def start(self, rank, call):
        result = Future()
        self.queues[rank].put((call, result))
        return result

    def on_all(self, call):
        """What a call returns on the remaining workers, after their earlier calls."""
        results = [self.start(rank, call) for rank in self.queues]
        for result in results:
            done, _ = wait([result, self.failure], WAIT_S, "FIRST_COMPLETED")
            assert done, "a worker hangs"
            if self.failure.done():
                self.failure.result()
        return [result.result() for result in results]

    def end(self):
        self.ends.set()
        for queue in self.queues.values():
            queue.put(None)
        self.thread.join(WAIT_S)
        assert not self.thread.is_alive(), "a worker hangs at its end"


class Sequences(RuleBasedStateMachine):
    def __init__(self, kind):
        super().__init__()
        self.kind, self.folder, self.job = kind, Path(tempfile.mkdtemp()), None
        self.is_frozen = self.has_begun = False

    @initialize(
        hosts=LAYOUTS, when=st.sampled_from([4, 7, 99]), options=OPTIONS, respawn=st.booleans()
    )
    def start(self, hosts, when, options, respawn):
        self.when, self.options, self.respawn = when, options, respawn
        self.start_job(hosts)

    def start_job(self, hosts):
        arguments = self.folder, self.when, self.options, self.is_frozen
        self.job = Job(
            hosts, lambda comm: Worker(self.kind, comm, *arguments), respawn=self.respawn
        )
        self.has_begun = False
        return self.job.on_all(Worker.load)

    @rule(counts=STEPS, skips=st.sampled_from([False, False, True]))
    def train(self, counts, skips):
        for rank in self.job.queues:
            # All take part in the start of a training.
            count = max(counts[rank], not self.has_begun)
            self.job.start(rank, lambda worker, count=count: worker.train(count, skips=skips))
        self.has_begun = True

    @precondition(lambda self: self.has_begun and len(self.job.queues) > 1)
    @rule(index=st.integers(0, 3))
    def get_nan(self, index):
        self.job.start(self.rank(index), lambda worker: worker.train(1, poisons=True))
        self.flush()

    @precondition(lambda self: self.has_begun and len(self.job.queues) > 1)
    @rule(index=st.integers(0, 3))
    def lose_a_worker(self, index):
        rank = self.rank(index)
        self.job.start(rank, Worker.fail)
        del self.job.queues[rank]

    @rule()
    def flush(self):
        self.flushed()

    def flushed(self):
        found = self.job.on_all(Worker.flush)
        assert len({repr(values) for values in found}) == 1, found
        assert all(np.isfinite(found[0][name]).all() for name in "abc"), found
        self.has_begun = True
        return found[0]

    @rule()
    def mean(self):
        found = self.job.on_all(Worker.mean)
        assert len({repr(means) for means in found}) == 1, found

    @rule()
    def save(self):
        self.saved()

    def saved(self):
        found = self.job.on_all(Worker.save)
        assert len({facts["model"] for facts in found}) == 1, found
        return found

    @precondition(lambda self: self.has_begun and not self.respawn)
    @rule(counts=STEPS)
    def freeze_or_unfreeze(self, counts):
        self.is_frozen = is_frozen = not self.is_frozen
        for rank in self.job.queues:
            self.job.start(rank, lambda worker: worker.freeze(is_frozen))
        before = self.flushed()
        self.train(counts, skips=False)
        assert not is_frozen or self.flushed()["c"] == before["c"]
        # A program must resume with the parameters that were trained when it saved.
        self.save()

    @rule(hosts=LAYOUTS, saves=st.booleans())
    def resume(self, hosts, saves):
        saved = self.saved() if saves else None
        self.end_job()
        loaded = self.start_job(hosts)
        assert len({facts and facts["model"] for facts in loaded}) == 1, loaded
        assert saved is None or loaded == (saved * 4)[: len(loaded)]

    def rank(self, index):
        return [*self.job.queues][index % len(self.job.queues)]

    def end_job(self):
        job, self.job = self.job, None
        try:
            job.on_all(lambda worker: (worker.flush(), worker.saves.close()))
        finally:
            job.end()

    def teardown(self):
        try:
            if self.job is not None and not self.job.failure.done():
                self.end_job()
            elif self.job is not None:
                self.job.end()
        finally:
            shutil.rmtree(self.folder, ignore_errors=True)


def check_sequences(kind, count):
    how = settings(
        max_examples=int(os.environ.get("LOCALSGD_SEQUENCES", count)),
        stateful_step_count=14,
        database=None,
        suppress_health_check=list(HealthCheck),
        # Failures depend on timing, so they cannot be shrunk.
        phases=[Phase.generate],
        report_multiple_bugs=False,
    )

    @seed(int(os.environ.get("LOCALSGD_SEED", 0)))
    def machine():
        return Sequences(kind)

    with warnings.catch_warnings():
        for expected in ("the checkpoint was saved by", ".*NaN or infinity", "invalid value"):
            warnings.filterwarnings("ignore", expected)
        run_state_machine_as_test(machine, settings=how)
