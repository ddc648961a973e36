"""Sites of ``SharedDiLoCo`` that take turns in one thread, on a simulated clock.

They run the real code but for its threads, so a seed determines everything that happens.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Callable, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import numpy as np

from localsgd import Arena, SharedDiLoCo, optim, solo
from localsgd.comm.communicator import Array
from localsgd.sites import Client, Log, SiteAverager, Store


class Memory:
    """A store in memory."""

    def __init__(self) -> None:
        self.folders: dict[str, dict[str, bytes]] = defaultdict(dict)

    def _of(self, key: str) -> dict[str, bytes]:
        return self.folders[key.partition("/")[0]]

    def get(self, key: str, most_bytes: int) -> bytes | None:
        data = self._of(key).get(key)
        return data if data is None or len(data) <= most_bytes else b""

    def create(self, key: str, data: bytes) -> bool:
        is_new = key not in self._of(key)
        return self._of(key).setdefault(key, data) is data and is_new

    def keys(self, folder: str) -> list[str]:
        return list(self.folders[folder])

    def delete(self, keys: Sequence[str]) -> None:
        for key in keys:
            self._of(key).pop(key, None)


class Watched:
    """Counts the requests to a store; ``around(request, key, call)`` makes each of them."""

    def __init__(
        self, store: Store, around: Callable[[str, str, Callable[[], Any]], Any] | None = None
    ) -> None:
        self._store, self._around = store, around or (lambda request, key, call: call())
        self.requests = Counter[str]()

    def __str__(self) -> str:
        return str(self._store)

    def _made[T](self, request: str, key: str, call: Callable[[], T]) -> T:
        self.requests[request] += 1
        found: T = self._around(request, key, call)
        return found

    def get(self, key: str, most_bytes: int) -> bytes | None:
        return self._made("GET", key, lambda: self._store.get(key, most_bytes))

    def create(self, key: str, data: bytes) -> bool:
        return self._made("PUT", key, lambda: self._store.create(key, data))

    def keys(self, folder: str) -> list[str]:
        return self._made("LIST", folder, lambda: self._store.keys(folder))

    def delete(self, keys: Sequence[str]) -> None:
        self._made("DELETE", next(iter(keys), ""), lambda: self._store.delete(keys))


class Clock:
    """Simulated seconds."""

    now = 0.0

    def __call__(self) -> float:
        return self.now

    def sleep(self, seconds: float) -> None:
        self.now += seconds


class Puppet:
    """A job that only acts when ``step`` or ``turn`` is called. Use it within ``off_main``.

    Attributes:
        trained: the samples of its steps, by the numbers that it has had as a site.
        is_serving: whether its background thread would still run.
    """

    def __init__(
        self,
        training: SharedDiLoCo,
        batches: Iterator[Array],
        gradient: Callable[[Array], object],
        clock: Clock,
        step_s: float = 1.0,
    ) -> None:
        averager = training.averager
        assert isinstance(averager, SiteAverager) and averager.rule.site is not None
        self.training, self.averager, self.site, self.step_s = (
            training,
            averager,
            averager.rule.site,
            step_s,
        )
        self._batches, self._gradient, self.is_serving = batches, gradient, True
        client, averager.rule._has_looped = self.site.client, True
        client.now, client.sleep, client.width = clock, clock.sleep, 1
        self.trained: dict[int | None, list[int]] = defaultdict(list)

    def step(self) -> None:
        """Takes a step if it has data, and else looks for news."""
        averager = self.averager
        self.site.is_idle = not averager.rule.lot.steps or averager.rule._is_leaving
        if self.site.is_idle or averager.rule.has_ended:
            averager.rule.exchange()
            return
        indices = next(self._batches)
        self.trained[averager.rule.number] += indices.tolist()
        self._gradient(indices)
        self.training.step()
        # It has measured real time.
        self.site.step_s = self.step_s

    def turn(self) -> float:
        """Lets the background thread act once; returns the seconds that it would then pause."""
        self.site.step_s = self.step_s
        pause_s = self.site.turn() if self.is_serving else None
        self.is_serving = pause_s is not None
        return pause_s or 1.0

    def leave(self) -> None:
        """As after ``SIGTERM``."""
        self.averager.rule._is_leaving = True


def tally(store: Store, samples: int, size: int = 0, **options: Any) -> tuple[SharedDiLoCo, Arena]:
    """A training of at least ``size`` parameters, of which one belongs to each sample."""
    params = Arena({"seen": np.zeros(max(samples, size), np.float32)}, solo())
    plain: dict[str, Any] = {"compress": None}
    if options.get("period") != "auto":
        plain.update(outer_lr=1.0, outer_momentum=0.0)
    return SharedDiLoCo(optim.SGD(params, lr=1.0), store, **{**plain, **options}), params


def count(params: Arena, indices: Array) -> None:
    """The gradient with which a step of ``tally`` adds 1 for each sample."""
    np.subtract.at(params.grad["seen"], indices, 1)


def accounts(store: Store, trained: Mapping[Any, Sequence[int]]) -> tuple[Array, Array]:
    """How often the log has merged each sample, and what ``tally`` must then have for it.

    Args:
        trained: each site's own record of the samples in its steps.
    """
    log, done = Log(Client(store)), Counter[int]()
    times, shares = np.zeros(log.settings.samples, int), np.zeros(log.settings.samples)
    for entry, _ in log:
        took = [] if entry.merge is None else entry.merge.took
        for site, samples, _ in took:
            if samples:
                indices = trained[site][done[site] : done[site] + samples]
                done[site] += samples
                np.add.at(times, indices, 1)
                np.add.at(shares, indices, samples / sum(it[1] for it in took))
    return times, shares


def run_together(puppets: Sequence[Puppet], clock: Clock, until: Callable[[], bool]) -> None:
    """Lets sites step at their speeds, and poll the store as their threads would."""
    steps, turns = [clock.now] * len(puppets), [clock.now] * len(puppets)
    while not until():
        clock.now = max(clock.now, min(*steps, *turns))
        for index, puppet in enumerate(puppets):
            if steps[index] <= clock.now:
                puppet.step()
                steps[index] = clock.now + puppet.step_s
            if turns[index] <= clock.now or puppet.site.wake.is_set():
                puppet.site.wake.clear()
                turns[index] = clock.now + puppet.turn()


def off_main[T](work: Callable[[], T]) -> T:
    """Runs ``work`` in another thread, where loops install no signal handlers."""
    with ThreadPoolExecutor(1) as pool:
        return pool.submit(work).result()
