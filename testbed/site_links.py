"""Sites of ``SharedDiLoCo`` on links that take time, on a simulated clock.

Each job's background work has a thread, so that others continue during its transfers. Only one
thread runs at a time, and a seed determines everything that happens.
"""

from __future__ import annotations

import random
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from typing import Any, NamedTuple

import numpy as np

from localsgd import SharedDiLoCo, lr
from localsgd.comm.communicator import Array
from localsgd.simulate.turns import Actor, Stage
from localsgd.sites import Client, Log, Store
from testbed.sites import Clock, Memory, Puppet, Watched, accounts, count, tally

# The parameters of ``run_uneven_sites``; with fewer, headers would be most of each transfer.
_SIZE = 4096


@dataclass(frozen=True)
class Line:
    """A link to the store.

    Attributes:
        down, up: bytes per second for the objects with a model; the log only has latency.
        stall: the first and the last second in which no request is answered.
    """

    down: float = np.inf
    up: float = np.inf
    latency_s: float = 0.0
    stall: tuple[float, float] = (0.0, 0.0)


class _Ended(BaseException):
    """Ends the threads that still run when the simulation ends."""


class World(Clock):
    """A store, and jobs that use it at the same time. Use it within ``off_main``.

    Attributes:
        spans: for each job that has trained, when its first step began and its last one ended.
        ended_s: when ``run`` stopped.
    """

    ended_s = 0.0

    def __init__(self) -> None:
        self.store, self._stage, self._has_ended = Memory(), Stage(), False
        self.jobs: list[Puppet] = []
        self.spans: dict[Puppet, tuple[float, float]] = {}
        self._errors: list[BaseException] = []
        self._actors: list[Actor] = []
        main = Actor(-1, -1)
        self._stage.begin([main])
        main.turn.acquire()

    def __call__(self) -> float:
        return self._stage.now

    def sleep(self, seconds: float) -> None:
        self._stage.sleep(self() + seconds)
        if self._has_ended:
            raise _Ended

    def through(self, line: Line) -> Store:
        """The store as a job on this link sees it."""
        return _Through(self, line)

    def start(
        self,
        training: SharedDiLoCo,
        batches: Any,
        gradient: Callable[[Array], object],
        step_s: float,
        *,
        after_s: float = 0.0,
        steps: int | None = None,
    ) -> Puppet:
        """Starts a job, which leaves after ``steps``; also while ``run`` is running."""
        job, number = Puppet(training, batches, gradient, self, step_s), len(self.jobs)
        self.jobs.append(job)
        for work in (partial(self._train, job, steps), partial(self._serve, job)):
            self._actors.append(actor := Actor(number, number))
            self._stage.start(actor, partial(self._guarded, work, after_s))
        return job

    def run(self, until: Callable[[], bool], every_s: float, limit_s: float) -> None:
        """Lets the jobs work, and then ends them; raises the first error of a job."""
        try:
            while not (until() or self._errors):
                if self() > limit_s:
                    raise TimeoutError(f"the run has not ended after {limit_s:.0f} simulated s")
                self.sleep(every_s)
        finally:
            self._has_ended, self.ended_s = True, self()
            while not all(actor.ended for actor in self._actors):
                self._stage.sleep(self() + limit_s)
        if self._errors:
            raise self._errors[0]

    def _guarded(self, work: Callable[[], None], after_s: float) -> None:
        try:
            self.sleep(after_s)
            work()
        except _Ended:
            pass
        except BaseException as error:
            self._errors.append(error)

    def _pause(self, seconds: float, is_woken: Callable[[], bool]) -> None:
        end_s = self() + seconds
        self._stage.notify(self._stage.current.worker, end_s)
        while self() < end_s and not is_woken():
            self._stage.wait(lambda: self() >= end_s or is_woken())
        self.sleep(0.0)

    def _train(self, job: Puppet, steps: int | None) -> None:
        averager, arrived = job.averager, job.site.handover.arrived
        while not averager.rule.has_ended:
            if job.training.steps == steps:
                job.leave()
            job.site.is_idle = not averager.rule.lot.steps or averager.rule._is_leaving
            if job.site.is_idle:
                job.site.wake.set()
                self._pause(max(0.25, job.step_s / 2), arrived.is_set)
                arrived.clear()
            else:
                first_s = self.spans.get(job, [self()])[0]
                self.sleep(job.step_s)
                self.spans[job] = first_s, self()
            job.step()

    def _serve(self, job: Puppet) -> None:
        while job.is_serving:
            self._pause(job.turn(), job.site.wake.is_set)
            job.site.wake.clear()

    def computing(self, job: Puppet) -> float:
        """The share of the time between a job's first and last step that it has computed."""
        first_s, last_s = self.spans.get(job, (0.0, 1.0))
        return job.training.steps * job.step_s / (last_s - first_s)


class _Through(Watched):
    def __init__(self, world: World, line: Line) -> None:
        super().__init__(world.store, self._delayed)
        self._world, self._line = world, line

    def _delayed(self, request: str, key: str, call: Callable[[], Any]) -> Any:
        world, line = self._world, self._line
        if key.startswith("probes"):
            # A probe uses several threads.
            return call()
        world.sleep(line.latency_s)
        if line.stall[0] <= world() < line.stall[1]:
            world.sleep(line.stall[1] - world())
        found = call()
        if request == "GET" and found and not key.startswith("log"):
            world.sleep(len(found) / line.down)
        return found

    def create(self, key: str, data: bytes) -> bool:
        if not key.startswith(("log", "probes")):
            self._world.sleep(len(data) / self._line.up)
        return super().create(key, data)


class Uneven(NamedTuple):
    """The seconds of a run and of its fastest site alone, and the periods that this would take."""

    run_s: float
    alone_s: float
    periods: float


def run_uneven_sites(seed: int) -> Uneven:
    """Draws speeds, links, stalls, a warm-up, a length and late starts, and runs them.

    Raises:
        AssertionError: if a site is dropped, or a sample is not in the model exactly once.
        TimeoutError: if the run does not end.
    """
    draw = random.Random(seed)
    period: Any = draw.choice([10, 30, "auto"])
    steps = 20 if period == "auto" else period
    samples = steps * draw.choice([1, 4, 12]) + draw.randrange(steps)
    rate = draw.choice([None, lr.linear(samples // 2, 0.0)])
    fastest_s = draw.choice([0.1, 0.5, 1.0])
    sites = []
    for index in range(draw.randint(2, 4)):
        # A transfer takes up to a fifth of a round.
        down_s, up_s = (draw.choice([0.001, 0.02, 0.2]) * steps * fastest_s for _ in range(2))
        stall_s = draw.random() * samples * fastest_s
        stall = stall_s, stall_s + draw.choice([0, 0, 20]) * bool(index)
        line = Line(4 * _SIZE / down_s, 4 * _SIZE / up_s, draw.choice([0, 0.02]), stall)
        step_s = fastest_s * (draw.choice([1, 2, 5, 10, 20]) if index else 1)
        after_s = draw.choice([0, draw.random() * samples * fastest_s]) * bool(index)
        sites.append((line, step_s, after_s))

    def seconds(chosen: list[tuple[Line, float, float]]) -> float:
        world = World()
        for line, step_s, after_s in chosen:
            store = world.through(line)
            training, params = tally(store, samples, _SIZE, period=period, rate=rate)
            batches = training.batches(samples, 1)
            world.start(training, batches, partial(count, params), step_s, after_s=after_s)
        world.run(lambda: world.jobs[0].averager.rule.has_ended, fastest_s, 10_000)
        assert all(len(job.trained) <= 1 for job in world.jobs), "a site was dropped"
        merges = [entry.merge for entry, _ in Log(Client(world.store)) if entry.merge]
        assert not any(merge.refused for merge in merges), "an update was refused"
        trained = {site: own for job in world.jobs for site, own in job.trained.items()}
        assert np.all(accounts(world.store, trained)[0] == 1), "a sample is lost or doubled"
        return world.ended_s

    return Uneven(seconds(sites), seconds(sites[:1]), samples / steps)
