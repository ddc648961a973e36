"""Holds a signal back until all hosts are at one step, where DDP would have them.

In local steps hosts drift apart. A handler that makes the program save and stop would do so at
another step on each host, and they would wait for each other in different places.

The program's handler runs:

- after the fastest host's current step, if all hosts get a signal within 3 seconds;
- after 3 seconds, if only some get it, or if all ranks stay at one step, as in an evaluation;
- after 14 seconds, if a host cannot catch up in time. No launcher kills after ``SIGUSR1`` or
  ``SIGUSR2``, so these wait until no rank has taken a step for 60 seconds;
- before the program gets an error from the backward pass, the step, a collective or a
  ``DataLoader``, and before it exits, destroys its process group, or sets a handler with other
  code. A new closure or object with the same code takes over the signal instead;
- at once for a second signal, more than half a second after the first;
- at once if steps are synchronous, a rank has no handler, or one has ended. The ranks learn of
  each other's handlers about 0.2 seconds after their first local step.

A signal without a handler has its usual effect, and Ctrl-C raises ``KeyboardInterrupt`` at once.
Handlers of asyncio are not delayed. As always in Python, no handler runs while its rank waits
inside torch, for example for the gradients of another rank of its host.

A ``Trainer`` of transformers saves after its own delay of 3 seconds. In local steps, Lightning
first finishes a running validation.
"""

from __future__ import annotations

import atexit
import signal
import time
from collections.abc import Callable
from contextlib import suppress
from multiprocessing.util import Finalize

from localsgd.comm import Communicator, RankFailure
from localsgd.frameworks.stopping import Stopping
from localsgd.wrap.handlers import HANDLERS

# How long a signal waits for the other hosts to get one, too.
_ALONE_S = 3.0
# How long it waits while all ranks stay at the same step, as in an evaluation.
_IDLE_S = 3.0
# Launchers kill after 30 seconds. This leaves the handler more than half of that.
_LATEST_S = 14.0
# Early warnings come minutes before the end, so they wait until no rank has moved for this long.
_WARNINGS = {signal.SIGUSR1, signal.SIGUSR2}
_STUCK_S = 60.0
_POLL_S = 0.05


class Signals:
    """Agrees with the other ranks on the step after which ``HANDLERS`` run."""

    def __init__(self, comm: Communicator, steps: int, is_local: Callable[[], bool]) -> None:
        """Collective; ``steps`` are those that all ranks have taken so far."""
        self.comm = comm
        self._steps = steps
        self._is_local = is_local
        self._stopping = Stopping(comm)
        self._actions: dict[str, Callable[[], None]] = {}
        self._agreements = 0
        self._shared_mask = 0
        HANDLERS.policy = self
        # Only the finalizer runs in the processes of mp.spawn; elsewhere atexit comes sooner.
        atexit.register(Finalize(None, self.close, exitpriority=1))

    def close(self) -> None:
        """Runs the held handlers, and lets all further signals pass. Not collective."""
        self._is_local = lambda: False
        try:
            # The process is ending already, and a failure must keep its exit code.
            with suppress(SystemExit):
                HANDLERS.deliver_held()
        finally:
            self._stopping.close()

    def common(self, name: str, action: Callable[[], None]) -> Callable[..., None]:
        """A function with which any rank makes all run an action after the same step, once.

        It is safe in a handler and in other threads. Each rank must give the same unique name.
        """
        self._actions[name] = action
        return lambda *unused: self._stopping.request(name)

    def after_step(self, steps: int) -> None:
        """Runs what is due after so many steps; call it where the program may save its state."""
        if self._is_local():
            HANDLERS.install()
        if self._shared_mask != HANDLERS.mask:
            self._shared_mask = HANDLERS.mask
            self._stopping.share("handlers", HANDLERS.mask)
        reasons: list[str] = []
        while self._steps < steps:
            self._steps += 1
            reasons += self._stopping.after_step()
        for reason in reasons:
            if reason in self._actions:
                self._actions.pop(reason)()
        if self._topic in reasons:
            self._agreements += 1
            HANDLERS.deliver()

    def should_hold(self, number: int) -> bool:
        """Only if all ranks have a handler: the signal ends any other before its next step."""
        masks = self._stopping.shared("handlers").values()
        return self._is_local() and sum(mask >> number & 1 for mask in masks) == self.comm.size

    def wait(self, arrived: Callable[[], set[int]], has_run: Callable[[], bool]) -> None:
        """Asks for a common step once each host has a signal, and waits while that may come."""
        with suppress(RankFailure):
            topic = self._topic
            is_common = self._await_step(topic, arrived, has_run)
            # A later signal to the other hosts must not wait for this one.
            is_withdrawn = not is_common and topic == self._topic
            self._stopping.share(topic, None if is_withdrawn else self._steps)

    @property
    def _topic(self) -> str:
        return f"signal {self._agreements}"

    def _await_step(
        self, topic: str, arrived: Callable[[], set[int]], has_run: Callable[[], bool]
    ) -> bool:
        """Returns whether each host has got a signal."""
        begin_s = moved_s = time.monotonic()
        is_common = False
        steps: dict[int, int] = {}
        while not has_run() and self._stopping.can_agree():
            self._stopping.share(topic, self._steps)
            now_s = time.monotonic()
            if (latest := self._stopping.shared(topic)) != steps:
                steps = latest
                moved_s = now_s
            if not is_common and all(steps.keys() & {*host} for host in self.comm.topology.hosts):
                is_common = True
                self._stopping.request(topic)
            is_idle = len({*steps.values()}) == 1 and now_s > moved_s + _IDLE_S
            end_s = moved_s + _STUCK_S if arrived() <= _WARNINGS else begin_s + _LATEST_S
            if is_idle or now_s > (end_s if is_common else begin_s + _ALONE_S):
                break
            time.sleep(_POLL_S)
        return is_common
