"""Finds out where a program waits in its own collectives while workers take local steps.

A thread looks at the stack of the training thread many times a second. If the program often waits
at one line, rank 0 names it. If a rank waits for long, it tells the others through the store of
torch.distributed, so that all see whether they wait for each other in different places.

Collectives that return at once, as most of NCCL's do, are not seen.
"""

from __future__ import annotations

import json
import os
import sys
import threading
import time
import traceback
from collections import Counter, defaultdict
from collections.abc import Sequence
from contextlib import suppress
from types import FrameType
from typing import Any, NamedTuple

from localsgd.comm.log import log
from localsgd.frameworks.waits import _BETWEEN as BETWEEN
from localsgd.wrap.messages import say_once
from localsgd.wrap.report import OWN_DECISIONS, Report

_PAUSE_S = 0.025
# A line is named if it has taken this share of the time and this long, in this many steps.
_SHARE, _LONG_S, _STEPS = 0.2, 1.0, 5
# When a rank tells the others that it waits, how often it then looks at their waits, and for how
# long these must contradict each other. A slow link may still be delivering a collective.
_TELL_S, _LOOK_S, _STUCK_S = 3.0, 1.0, 20.0
_COLLECTIVES = "torch.distributed.distributed_c10d"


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


class WaitWatch:
    """Watches the calling thread until ``stop``."""

    def __init__(self, report: Report, store: Any, rank: int, size: int) -> None:
        self._report, self._store, self._rank, self._size = report, store, rank, size
        self._watched, self._stopped = threading.get_ident(), threading.Event()
        # The time in local steps; and by line, the time in collectives and the steps with these.
        self._local_s, self._has_warned = 0.0, False
        self._seconds: defaultdict[str, float] = defaultdict(float)
        self._steps, self._last_steps = Counter[str](), dict[str, int]()
        self._thread = threading.Thread(target=self._run, name="localsgd-waits", daemon=True)
        self._thread.start()

    def stop(self) -> None:
        self._stopped.set()
        self._thread.join(_LOOK_S)

    def _run(self) -> None:
        # The store is gone if rank 0 has ended.
        with suppress(RuntimeError):
            seen, since_s, last_s = None, 0.0, time.monotonic()
            while not self._stopped.wait(_PAUSE_S):
                now_s = time.monotonic()
                if self._report.is_local:
                    found = self._look()
                    self._count(found and found[0], now_s - last_s)
                    if found is None or found != seen:
                        seen, since_s = found, now_s
                    elif now_s - since_s > _TELL_S:
                        self._compare_while_waiting(found)
                last_s = now_s

    def _look(self) -> tuple[Wait, FrameType | None] | None:
        """Where the training waits; a frame tells the program's call from the next at that line."""
        top = sys._current_frames().get(self._watched)
        stack = [] if top is None else [*traceback.walk_stack(top)]
        modules = [frame.f_globals.get("__name__", "") for frame, _ in stack]
        steps = self._report.begun_steps
        if any(module.startswith("localsgd.comm.") for module in modules):
            return Wait(steps), None
        if modules[:1] != [_COLLECTIVES]:
            return None
        callers = (at for at, it in zip(stack, modules, strict=True) if not it.startswith(BETWEEN))
        (caller, number), frame = next(callers, stack[-1]), stack[0][0]
        return Wait(steps, frame.f_code.co_name, f"{caller.f_code.co_filename}:{number}"), frame

    def _count(self, wait: Wait | None, seconds: float) -> None:
        """Records a time in local steps, and warns once if much of it is spent at one line."""
        self._local_s += seconds
        if wait is None or not wait.line or self._has_warned:
            return
        line = wait.line
        self._seconds[line] += seconds
        self._steps[line] += self._last_steps.get(line) != wait.steps
        self._last_steps[line] = wait.steps
        frequent = {it: taken for it, taken in self._seconds.items() if self._steps[it] >= _STEPS}
        total_s = sum(frequent.values())
        if total_s > max(_LONG_S, _SHARE * self._local_s):
            self._has_warned = True
            say_once(
                f"local steps wait for {total_s / self._local_s:.0%} of the time in the program's "
                f"own collectives, most of all at {max(frequent, key=frequent.__getitem__)}. Turn "
                "off the option that needs it, call it less often, or accumulate more batches in "
                "each step"
            )

    def _compare_while_waiting(self, found: tuple[Wait, FrameType | None]) -> None:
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
