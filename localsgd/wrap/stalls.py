"""Reports the program's own collectives if they slow down local steps, or stop the job.

A rank that waits for long tells the others through the store of torch.distributed, so that all see
whether they wait for each other in different places.
"""

from __future__ import annotations

import json
import os
import sys
import threading
import time
from collections import Counter, defaultdict
from collections.abc import Callable, Sequence
from contextlib import ExitStack, suppress
from functools import partial
from typing import Any, NamedTuple
from weakref import WeakKeyDictionary

import torch
import torch.distributed as dist

from localsgd.comm.support.log import log
from localsgd.comm.support.patches import Feature, patched
from localsgd.torch.distributed.collectives import caller, watching
from localsgd.tuning.timeline import Activity
from localsgd.wrap.handlers import HANDLERS, delivering_on_error
from localsgd.wrap.messages import say_once
from localsgd.wrap.remedies import OF_STREAMS, remedy_for
from localsgd.wrap.report import OWN_DECISIONS, Report

# A line is named if it has taken this share of the time and this long, in this many steps.
_SHARE, _LONG_S, _STEPS = 0.2, 1.0, 5
# On a device a collective returns at once, so it is named after this many steps in a row.
_STEPS_ON_DEVICES = 16
# How often a rank looks whether it still waits, and for how long the ranks' waits must then
# contradict each other. A slow link may still be delivering a collective.
_LOOK_S, _STUCK_S = 1.5, 20.0
_POLL_S = 0.002

_WAITS = Feature(
    "wrap: naming where ranks wait",
    lost="no message names the collectives that slow down or stop local steps",
    overrides={"torch.distributed:Work": ["wait"]},
)


class Wait(NamedTuple):
    """Where a rank waits.

    Attributes:
        steps: the steps that it has begun.
        collective, line: the program's call, and where that is; empty in a round.
    """

    steps: int
    collective: str = ""
    line: str = ""

    def __str__(self) -> str:
        if not self.collective:
            return f"in the round of step {self.steps}"
        return f"after {self.steps} steps in {self.collective}() at {self.line}"


def stuck_ranks(waits: Sequence[Wait]) -> tuple[int, int] | None:
    """If all ranks wait like this: one that is behind and will never catch up, and one ahead."""
    for rank, wait in enumerate(waits):
        for other, later in enumerate(waits):
            if wait.steps < later.steps and wait.collective not in ("", later.collective):
                return rank, other
    return None


class Stalls:
    """Watches the collectives of all ranks until ``stop``."""

    def __init__(self, report: Report, store: Any, device: torch.device) -> None:
        self._report, self._store, self._is_on_devices = report, store, device.type != "cpu"
        self._training_thread = threading.get_ident()
        self._rank, self._size = dist.get_rank(), dist.get_world_size()
        # Where collectives were started, and what is being awaited.
        self._started: WeakKeyDictionary[dist.Work, Wait] = WeakKeyDictionary()
        self._current: tuple[Wait, float] | None = None
        # By line, in local steps: the time in collectives, the steps with these, the last step, and
        # how many in a row led to it.
        self._seconds: defaultdict[str, float] = defaultdict(float)
        self._steps, self._runs = Counter[str](), dict[str, tuple[int, int]]()
        self._remedies: dict[str, str] = {}
        self._since_s, self._has_warned = 0.0, False
        self._patches, self._stopped = ExitStack(), threading.Event()
        self._patches.enter_context(watching(self._size, self._start))
        if _WAITS.use():
            self._watch_waits(dist.Work)
        self._thread = threading.Thread(target=self._run, name="localsgd-waits", daemon=True)
        self._thread.start()

    def stop(self) -> None:
        self._patches.close()
        self._stopped.set()
        self._thread.join(_LOOK_S)

    def _watch_waits(self, kind: Any) -> None:
        plain = kind.wait

        @delivering_on_error
        def wait(work: Any, *arguments: Any, **options: Any) -> Any:
            started = self._started.pop(work, None)

            def finish() -> Any:
                # No handler can run while torch waits.
                while HANDLERS.held and started is not None and not work.is_completed():
                    time.sleep(_POLL_S)
                return plain(work, *arguments, **options)

            return finish() if started is None else self._timed(started, finish)

        self._patches.enter_context(patched(kind, wait=wait))

    def _start(self, collective: Callable[[], Any]) -> Any:
        if (frame := caller()) is None:
            return collective()
        name, line = sys._getframe(2).f_code.co_name, f"{frame.f_code.co_filename}:{frame.f_lineno}"
        wait = Wait(self._report.steps, name, line)
        last, run = self._runs.get(line, (-1, 0))
        if self._report.is_local and last != wait.steps:
            self._remedies[line] = remedy_for(frame)
            self._steps[line] += 1
            self._runs[line] = wait.steps, run + 1 if last == wait.steps - 1 else 1
        if (work := self._timed(wait, collective)) is not None:
            self._started[work] = wait
        return work

    @delivering_on_error
    def _timed(self, wait: Wait, work: Callable[[], Any]) -> Any:
        is_in_pass = torch._C._current_graph_task_id() != -1
        # Collectives of other threads, such as those of a save, do not hold up the training.
        if threading.get_ident() != self._training_thread and not is_in_pass:
            return work()
        is_local = self._report.is_local
        then = partial(self._add, wait) if is_local else None
        self._current = wait, time.monotonic()
        try:
            with self._report.timeline.doing(Activity.IN_COLLECTIVES, then):
                result = work()
        finally:
            self._current = None
            self._report.end_collective()
        _, run = self._runs.get(wait.line, (-1, 0))
        # Batches take the link from rounds, however short the wait for them is.
        sends_batches = self._remedies.get(wait.line) == OF_STREAMS and run >= _STEPS
        if is_local and (sends_batches or (self._is_on_devices and run >= _STEPS_ON_DEVICES)):
            self._warn("every local step waits for the program's collective", wait.line)
        return result

    def _add(self, wait: Wait, seconds: float) -> None:
        """Records a wait in a local step, and warns if a line causes many."""
        self._since_s = self._since_s or time.monotonic() - seconds
        local_s = time.monotonic() - self._since_s
        self._seconds[wait.line] += seconds
        frequent = {it: taken for it, taken in self._seconds.items() if self._steps[it] >= _STEPS}
        if (total_s := sum(frequent.values())) > max(_LONG_S, _SHARE * local_s):
            self._warn(
                f"local steps wait for {total_s / local_s:.0%} of the time in the program's own "
                "collectives, most of all",
                max(frequent, key=frequent.__getitem__),
            )

    def _warn(self, finding: str, line: str) -> None:
        if not self._has_warned:
            self._has_warned = True
            say_once(f"{finding} at {line}. {self._remedies[line]}")

    def _run(self) -> None:
        # The store is gone if rank 0 has ended.
        with suppress(RuntimeError):
            seen = None
            while not self._stopped.wait(_LOOK_S):
                if (found := self._look()) is not None and found == seen:
                    self._compare_while_waiting(found)
                seen = found

    def _look(self) -> tuple[Wait, float] | None:
        """Where the training waits; the time tells a call from the next at the same line."""
        if any(figures.is_in_round for figures in self._report.trainings):
            return Wait(self._report.steps + 1), 0.0
        return self._current if self._report.is_local else None

    def _compare_while_waiting(self, found: tuple[Wait, float]) -> None:
        """Returns when this wait is over; ends the process if it never will be."""
        keys = [f"wait/{rank}" for rank in range(self._size)]
        self._store.set(keys[self._rank], json.dumps(found[0]))
        before, since_s = None, 0.0
        while not self._stopped.wait(_LOOK_S) and self._look() == found:
            told = [json.loads(self._store.get(it)) for it in keys if self._store.check([it])]
            waits = [Wait(*it) for it in told if it is not None]
            if waits != before:
                before, since_s = waits, time.monotonic()
            stuck = stuck_ranks(waits) if len(waits) == self._size else None
            if stuck is not None and time.monotonic() - since_s > _STUCK_S:
                places = ", and ".join(f"rank {rank} waits {waits[rank]}" for rank in stuck)
                log.error(f"the job cannot continue: {places}. {OWN_DECISIONS}")
                os._exit(1)
        self._store.set(keys[self._rank], json.dumps(None))
