"""``SiteAverager``: the side of a site that trains. Only its rank 0 uses the store.

The ranks of a site take local steps like the workers of other methods, and are averaged for each
update.
"""

from __future__ import annotations

import atexit
import json
import math
import os
import secrets
import socket
import threading
import time
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, suppress
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np

from localsgd.arrays import Arena, Arenas
from localsgd.averagers.streaming.fragment import Fragment
from localsgd.checks import agreed, agreed_among, checked_flag, checked_number
from localsgd.comm import Codec, Traffic
from localsgd.comm.communicator import Communicator
from localsgd.comm.support.log import log
from localsgd.core.averager import ModelAverager
from localsgd.core.companions import Companion, is_buffers
from localsgd.core.counting import Counting
from localsgd.core.kept_arrays import KeptArrays
from localsgd.core.policy import StepPolicy
from localsgd.core.rule import Rule, Setup
from localsgd.core.schedules import every
from localsgd.core.supports import Supports
from localsgd.operations.checkpoint import Preempted
from localsgd.operations.checkpoint.preemption import Notice
from localsgd.outer import OuterOptimizer
from localsgd.sites.adapter import Adapter
from localsgd.sites.automatic import InnerNumbers, outer_name
from localsgd.sites.client import Client
from localsgd.sites.handover import Handover
from localsgd.sites.lot import Data, Lot
from localsgd.sites.moments import MOMENT_STEPS, Moments
from localsgd.sites.pieces import codec_named, outer_named, unpacked
from localsgd.sites.records import FORMAT, Job, Settings, Update
from localsgd.sites.replay import REPLAY, replayed
from localsgd.sites.run import Log, Run
from localsgd.sites.site import Site
from localsgd.sites.stores import Store, Where, open_store
from localsgd.sites.waiting import Wait
from localsgd.tuning.hyperparameters import SHORTEST_PERIOD, Inner
from localsgd.tuning.moments import SecondMoments

BLOCK, PIECE = 65_536, 64


class _RunArrays(KeptArrays):
    """Stands for anchor and outer state, which belong to the run."""

    are_needed = True
    begun = False

    def begin(self, arenas: Sequence[Arena]) -> None:
        self.begun = True

    def change(self, *_: object) -> None:
        raise ValueError("SharedDiLoCo must keep the parameters with which it began, got others")

    def clear(self) -> None:
        if self.begun:
            raise ValueError("SharedDiLoCo cannot restart from other values: use another store")


@dataclass(frozen=True)
class _Arguments:
    """Those of ``SharedDiLoCo``, checked.

    Attributes:
        replay: the store, site and note of ``localsgd replay``, or None.
        inner: the kind of the inner optimizer if the run chooses its numbers, or None.
    """

    store: Store
    replay: Any
    compress: str
    outer: str
    inner: Inner | None
    name: str | None
    lost_after_s: float
    keep: bool


class SiteAverager(ModelAverager):
    """Takes part in the run in a store; ``SharedDiLoCo`` explains the arguments."""

    rule: InRun

    def __init__(
        self,
        store: Where,
        period: int,
        comm: Communicator,
        outer: OuterOptimizer | Inner,
        compress: Codec | None,
        lost_after_s: float,
        keep: bool,
        name: str | None = None,
    ) -> None:
        """If ``outer`` is the kind of the inner optimizer, the run chooses it and the period."""
        inner = outer if isinstance(outer, str) else None

        def prepare() -> _Arguments:
            if len(comm.ranks_of(0)) > 1:
                raise ValueError("SharedDiLoCo needs a whole model on each rank, got a sharded one")
            if name is not None and not (isinstance(name, str) and name.isprintable()):
                raise TypeError(f"name must be a line of text or None, got {name!r}")
            replay = json.loads(os.environ.get(REPLAY, "null"))
            codec = "float32" if compress is None else getattr(compress, "name", repr(compress))
            return _Arguments(
                store=open_store(replay[0] if replay else store),
                replay=replay,
                compress=codec_named(codec).name,
                outer=outer_name(inner) if inner else repr(outer_named(repr(outer))),
                inner=inner,
                name=name,
                lost_after_s=checked_number("lost_after_s", lost_after_s, above=0),
                keep=checked_flag("keep", keep),
            )

        def lines(made: _Arguments) -> list[str]:
            return [made.compress, made.outer, f"keep={keep}", f"name={name!r}"]

        rule = partial(InRun, arguments=agreed_among(comm, "settings", prepare, lines))
        super().__init__(every(SHORTEST_PERIOD if inner else period), comm, guard=None, rule=rule)


class _Scaling(StepPolicy):
    """Gives the inner optimizer the numbers that the run has chosen."""

    adjusts = True

    def __init__(self, counting: Counting, inner: InnerNumbers) -> None:
        super().__init__(counting)
        self._inner = inner

    def adjusting(self, optim: Any) -> AbstractContextManager[None]:
        return self._inner.applied(optim)

    def unadjusted(self) -> AbstractContextManager[None]:
        return self._inner.damping.suspended()


class InRun(Rule):
    """Hands a site's updates to the background thread, and applies the merges that this brings.

    Attributes:
        number: this site's; None while it has none.
        has_ended: whether the run is finished, or this site has left it.
    """

    supports = Supports(uneven=False, verify=False, new_schedule=False, survival=False)
    is_collective = False
    data: Data | None = None
    site: Site | None = None
    number: int | None = None
    has_ended = _has_looped = _has_epochs = _has_finished_loop = _is_leaving = _got_signal = False
    _is_between_epochs = False
    _thread: threading.Thread | None = None
    _notice: Notice | None = None
    _script: Iterator[int] | None = None
    _moments: SecondMoments | None = None
    _along: Sequence[Companion] = ()

    def __init__(self, setup: Setup, arguments: _Arguments) -> None:
        super().__init__(setup, _RunArrays(setup.rounds))
        self._arguments = arguments
        self._replay = arguments.replay
        self._inner = None if arguments.inner is None else InnerNumbers(arguments.inner)
        if self._inner is not None:
            self.policy = _Scaling(self.counting, self._inner)
        # The numbers of merges, of merged samples, of this site's among them, and of sites.
        self._state = [0, 0, 0, 1]
        self._trained = 0
        self._last_step = 0

    def check_companions(self, along: Sequence[Companion]) -> None:
        if others := [entry.words for entry in along if not is_buffers(entry)]:
            raise ValueError(f"SharedDiLoCo can only merge parameters and buffers, got {others[0]}")
        self._along = along

    @property
    def moves_unchanged(self) -> bool:
        return self._arguments.compress.startswith(("sign", "twobit"))

    @property
    def merged_samples(self) -> int:
        """The samples of all sites that are in this site's model."""
        return self._state[1]

    @property
    def samples(self) -> int:
        """An estimate of the samples that all sites have trained, which a replay repeats."""
        _, merged, own, sites = self._state
        total = 0 if self.data is None else self.data.total
        return min(total, merged + (self._trained - own) * sites)

    def prepare(self, data: Data, adapter: Adapter, optim: Any = None) -> None:
        """Describes the model, and prepares to join; call it after ``begin``. Collective.

        Args:
            optim: the inner optimizer, if a run that chooses its numbers is to keep its moments.
        """
        assert self.trained.known is not None
        self.data, self._adapter, comm = data, adapter, self.comm
        self._arenas = arenas = self.trained.known.arenas
        names = [name for arena in arenas for name in arena]
        if len(set(names)) < len(names):
            raise ValueError(f"arenas must have distinct names, got {sorted(names)}")

        with adapter.access():
            self._handover = handover = Handover(Fragment(names, arenas), Fragment(names, arenas))
            handover.model.take(arenas)
        self._buffers = adapter.buffers()
        self._start_again(None, data.order)
        if optim is not None and self._inner is not None and self._inner.kind in ("adam", "muon"):
            self._moments = SecondMoments(optim)
        if comm.rank:
            return
        settings = Settings(
            format=FORMAT,
            period=0 if self._inner else int(self.counting.period),
            compress=self._arguments.compress,
            outer=self._arguments.outer,
            samples=data.samples,
            epochs=-(-data.total // data.samples),
            seed=data.seed,
            shuffle=data.order,
            keep=self._arguments.keep,
            arenas=[*map(adapter.parameters, arenas)],
            buffers=self._buffers,
            frozen=adapter.frozen,
            block=BLOCK,
            piece=PIECE,
            tag=secrets.randbits(32),
            total=data.total,
            name=self._arguments.name,
        )
        run = Run(settings, Client(self._arguments.store), handover.anchors)
        run.buffers = adapter.packed(self._buffers)
        job = Job(socket.gethostname(), comm.size, self.lot.unit, self._arguments.lost_after_s)
        own, batch_size = self._moments, job.unit // comm.size
        moments = None if own is None else Moments(run, own.length, batch_size)
        self.site = Site(run, handover, job, adapter.rules, extend=data.extend, moments=moments)
        if self._replay:
            site, note = self._replay[1], Path(self._replay[2])
            self._script = replayed(run, handover, site, job.unit, note, moments)
            self._news_step: int | None = None

    def whole_epochs(self) -> int | None:
        """The epochs of the run in the store, if its format has no other lengths. Collective."""

        def read() -> int | None:
            with suppress(FileNotFoundError):
                settings = None if self.comm.rank else Log(Client(self._arguments.store)).settings
                return settings.epochs if settings and settings.format == 1 else None
            return None

        found: int | None = self.comm.collect(agreed(self.comm, "runs", read, lambda _: []))[0]
        return found

    def _start_again(self, number: int | None, order: int | None) -> None:
        assert self.data is not None
        self.number, self.lot = number, Lot(self.data, self.comm.rank, self.comm.size, order)
        self._update, self._losses = Update(number or 0), list[Any]()
        self._trained = self._steps = self._given = self._summarized = self._state[2] = 0

    # The loop

    def batches[T](
        self, load: Callable[[Lot], Iterable[T]], until: float = math.inf
    ) -> Iterator[T]:
        """Yields what ``load`` makes of this site's batches, until the run ends. Collective.

        Args:
            until: it ends earlier once ``samples`` has reached this number.

        Raises:
            Preempted: after ``SIGTERM`` or ``SIGUSR1`` on any rank, once the site has left.
        """
        assert self.data is not None
        if self._has_finished_loop and self.data.total == self.data.samples:
            raise ValueError(
                "the run has one epoch, and this job's loop over batches() has finished it: in a "
                "loop over epochs, pass their number as epochs=, and the current one as epoch="
            )
        is_main = threading.current_thread() is threading.main_thread()
        if not self._is_between_epochs:
            self._notice = Notice() if is_main else None
        notice, self._is_between_epochs = self._notice, False
        if self.site is not None and not (self._replay or self._has_looped):
            self._thread = threading.Thread(
                target=self.site.serve, name="localsgd-site", daemon=True
            )
            self._thread.start()
            atexit.register(self.stop)
        is_unexpected = self.has_ended and not (self._is_leaving or self._has_epochs)
        if is_unexpected and self.comm.rank == 0:
            log.warning(
                "the run is finished, so this call of batches() gives no data: in a loop over "
                "epochs, pass their number as epochs=, and the current one as epoch="
            )
        self._has_epochs |= until < math.inf
        self._has_looped = True
        try:
            while self._wait() and self.samples < until:
                lot, self._given, self._step_began = self.lot, 0, time.monotonic()
                for count, batch in enumerate(load(lot), 1):
                    self._given += 1
                    yield batch
                    if count % self.data.accumulate:
                        continue
                    if self._given:
                        raise ValueError(self._misuse("another batch was taken"))
                    is_over = self.has_ended or self._is_leaving or self.samples >= until
                    if is_over or self.lot is not lot:
                        break
            if self._is_leaving and self.merged_samples < self.data.total:
                if notice is not None:
                    notice.ends = True
                raise Preempted(self.step)
            self._is_between_epochs = not self.has_ended
            self._has_finished_loop = self.has_ended
        finally:
            # A signal during an evaluation between two epochs takes effect in the second.
            if notice is not None and not self._is_between_epochs:
                notice.forget()

    def _misuse(self, words: str) -> str:
        count = 1 if self.data is None else self.data.accumulate
        return (
            f"step() or skip_step() must follow every {count} of the batches from batches(), but "
            f"{words}: pass accumulate= for several batches in a step, and a DataLoader as the "
            "first argument, since nothing else may read ahead"
        )

    def _wait(self) -> bool:
        """Waits until there is data for a step, or the end; returns whether there is data."""
        begin, has_begun = time.monotonic(), self.number is not None
        wait = None if self.site is None else Wait(self.site)
        while not self.has_ended and (self._is_leaving or not self.lot.steps):
            if self.site is not None and wait is not None:
                self.site.is_idle = True
                self.site.wake.set()
                if self._got_signal and wait.is_futile():
                    self._handover.tell(end="")
                wait.report_if_due()
                # The other ranks wait in the next collective, but never for long.
                self._handover.arrived.wait(0.0 if self._script else 0.25)
            self._handover.arrived.clear()
            self.exchange()
        if self.site is not None:
            self.site.is_idle = False
        waited_s = (time.monotonic() - begin) * has_begun
        self.rounds.traffic += Traffic(seconds=waited_s, waited_s=waited_s)
        return not self.has_ended

    def record_loss(self, loss: Any) -> None:
        """Adds a loss to those of the next update; one on a device is only read then."""
        if self.data is not None:
            self._losses.append(loss.detach() if hasattr(loss, "detach") else loss)

    def after_step(self, params: Arenas, step: int, along: Sequence[Companion]) -> bool:
        """Applies merges that have arrived, and makes an update if one is due."""
        if self.data is None or self._given != self.data.accumulate:
            given = 0 if self.data is None else self._given
            raise ValueError(self._misuse(f"a step followed {given}"))
        samples, recorded = self.lot.finish_step(), self.counting.samples_of_step
        self._given = 0
        self.comm.progress[0] = self._last_step = step
        self._steps, self._trained = self._steps + 1, self._trained + samples
        self._update.steps, self._update.samples = (
            self._update.steps + 1,
            self._update.samples + samples,
        )
        own = max(1, len(range(self.comm.rank, samples, self.comm.size)))
        self._update.weight += own if recorded is None else recorded
        self.rounds.announce(self._arenas, self.comm, "round", step)
        if (site := self.site) is not None:
            began, self._step_began = self._step_began, time.monotonic()
            site.step_s += (self._step_began - began - site.step_s) / min(self._steps, 20)
            site.steps, site.queued, site.has_news = site.steps + 1, len(self.lot.steps), True
            site.pace = min(site.period, max(site.pace, self._update.steps))
            site.ahead = max(site.ahead, self.lot.read)
            if site.is_urgent:
                site.wake.set()
        return self.exchange()

    def group_due(self, step: int) -> Communicator | None:
        """Returns None, since no step is known to have a round."""
        return None

    def leave(self) -> None:
        """Leaves the run, after this site's steps are merged. Collective."""
        if self._has_looped:
            self._is_leaving = True
            self._wait()

    def stop(self) -> None:
        """Ends the background thread without a last update, as if the job were killed."""
        if self._is_between_epochs and self._notice is not None:
            self._notice.forget()
        if self.site is not None and self._thread is not None:
            self.site.client.stopped.set()
            self.site.wake.set()
            self._thread.join(5.0)
            atexit.unregister(self.stop)

    # News from the background

    def exchange(self) -> bool:
        """Takes the news of the background thread; returns whether it had a merge. Collective."""
        handover, rounds = self._handover, self.rounds.count
        is_signaled = self._notice is not None and bool(self._notice.name)
        is_free = handover.lock.acquire(blocking=False)
        try:
            while True:
                news = self._news() if is_free else {}
                if self.comm.size > 1:
                    found = self.comm.collect([news, is_signaled], label="a step of SharedDiLoCo")
                    news, is_signaled = found[0][0], any(it[1] for it in found)
                self._is_leaving, self._got_signal = self._is_leaving or is_signaled, is_signaled
                if self.site is not None:
                    self.site.is_leaving = self._is_leaving
                if news:
                    with self._adapter.access():
                        self._take(news)
                # Only a replay can have more.
                if not (news and self._replay):
                    return self.rounds.count > rounds
        finally:
            if is_free:
                handover.lock.release()

    def _news(self) -> dict[str, Any]:
        handover = self._handover
        if self._script is not None and self.site is not None:
            try:
                if self._news_step is None:
                    self._news_step = next(self._script, None)
            except (OSError, ValueError) as error:
                self.site.error = error
                return {"end": str(error)}
            if self._news_step is None:
                return {"end": ""}
            if self._news_step > self._steps:
                return {"end": "the program ends before the record"} if self.site.is_idle else {}
            self._news_step = None
        news, handover.news = handover.news, {}
        return news

    def _take(self, news: Mapping[str, Any]) -> None:
        site, begin = self.site, time.monotonic()
        if "end" in news:
            self.has_ended = True
            self.stop()
            if news["end"]:
                raise site.error if site and site.error else RuntimeError(f"rank 0: {news['end']}")
            if self._replay:
                # What follows the loop would overwrite the results of the recorded run.
                raise SystemExit(0)
        if "site" in news:
            if self.number is not None:
                self._adapter.reset_optimizer()
            self._start_again(news["site"], news.get("order"))
        if "state" in news:
            self._state = news["state"]
            self._trained *= not self.has_ended
            self._update.applied.append([self._steps, self._state[0]])
            if self._inner is not None:
                self._inner.follow(news["workers"], news["peaks"])
        if news.get("moments") and self._moments is not None and self._inner is not None:
            own = self._handover.inherited
            inherited = np.empty(1 + self._moments.length, np.float32) if own is None else own
            self.comm.broadcast(inherited, 0)
            self._inner.inherited = self._moments, inherited
        if "period" in news:
            self.counting.schedule = every(news["period"])
        if news.get("load") or news.get("shift"):
            self._receive(loads="load" in news)
        for ranges in news["deals"]:
            self.lot.add(ranges)
        if "cut" in news and not self.has_ended:
            self._cut()
        moved = Traffic(seconds=time.monotonic() - begin)
        if site is not None:
            site.queued = len(self.lot.steps)
            site.is_idle = site.is_idle and not site.queued
            sent, received = site.client.sent, site.client.received
            moved += Traffic(
                sent=sent - self.rounds.traffic.sent,
                received=received - self.rounds.traffic.received,
            )
            if "cut" in news or not news.get("site", True):
                site.wake.set()
        if "shift" in news:
            moved += Traffic(calls=1)
            self.rounds.complete(self._arenas, self.comm, "round", self._last_step, moved)
        else:
            self.rounds.traffic += moved

    def _receive(self, *, loads: bool) -> None:
        """Sets the parameters to the run's model, or moves them by its change. Collective."""
        handover, befores = self._handover, [part.flat for part in self._handover.scratch.parts]
        size = sum(math.prod(it.shape) * np.dtype(it.dtype).itemsize for it in self._buffers)
        buffers = np.frombuffer(handover.buffers or bytes(size), np.uint8).copy()
        if self.comm.size > 1:
            for flat in [*handover.anchors, *([] if loads else befores), *[buffers][:size]]:
                self.comm.broadcast(flat, 0)
        if loads:
            handover.model.give(self._arenas)
        else:
            handover.model.shift(self._arenas, befores)
        self._adapter.write(unpacked(self._buffers, buffers))

    def _cut(self) -> None:
        """Hands the steps since the last update to the background thread. Collective."""
        update, comm, site = self._update, self.comm, self.site
        loss = float(sum(self._losses)) / len(self._losses) if self._losses else math.nan
        if comm.size > 1 and update.steps:
            weight = float(update.weight)
            found = comm.collect([update.weight, loss if math.isfinite(loss) else None])
            update.weight, losses = sum(it[0] for it in found), [it[1] for it in found]
            loss = math.nan if None in losses else sum(losses) / len(losses)
            self.rounds.average(comm, self._arenas, weight, "an update of SharedDiLoCo")
            for buffers in self._along:
                buffers.join(comm, weight if update.weight else None)
        self._update, self._losses = Update(update.site), []
        if site is None:
            return
        if update.steps:
            self._handover.scratch.start_take(self._arenas)
            site.pace = min(site.period, max(update.steps, site.pace // 2))
        is_due = self._steps - self._summarized >= (1 if self._is_leaving else MOMENT_STEPS)
        if is_due and self._moments is not None and self._moments.exist:
            self._handover.summary, self._summarized = self._moments.summary(), self._steps
        update.wants = (site.pace * 9 // 4 + 2 + site.ahead) * self.lot.unit
        update.last, update.loss = self._is_leaving, loss if math.isfinite(loss) else None
        update.peaks = None if self._inner is None else [*self._inner.damping.peaks]
        self._handover.cut = update, self._adapter.packed(self._buffers) if update.steps else b""
        site.has_news = False
