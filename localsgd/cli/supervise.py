"""Runs a job until it ends, restarts it if wanted, and leaves no processes or files behind.

There are three processes, each of which cleans up after the next one: the command, which the user
sees and may kill; a guard, which starts mpirun; and mpirun.
"""

from __future__ import annotations

import math
import os
import signal
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from types import FrameType

from localsgd.cli.attempt import Attempt, Ended, Plan
from localsgd.cli.hosts import Placement
from localsgd.cli.messages import LaunchError, say
from localsgd.cli.processes import (
    adopt_orphans,
    descendants,
    dying_with_parent,
    forget_ended,
    kill,
    kill_descendants,
    remove_folders,
)

ENDING = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)
PASSED_ON = (*ENDING, signal.SIGUSR1, signal.SIGUSR2)
# ``timeout`` and batch systems signal a process and its group. Within this time, a second signal is
# the same message; later it means that the user will not wait.
_AT_ONCE_S = 2.0
# Exit codes after which a restart would not help, or is not wanted.
_WANTED = {
    2: "exit code 2 says that its arguments are wrong",
    75: "it was told to stop, and has saved",
    126: "it cannot be executed",
    127: "it was not found",
}
# After this many failures in a row without a new checkpoint, the program itself must be the cause.
_MOST_FRUITLESS = 2


def run_job(plan: Plan) -> int:
    """Runs the job; returns its exit code: 128 + n after signal n, 124 after the timeout."""
    adopt_orphans()
    prepare = dying_with_parent(signal.SIGTERM)
    guard = os.fork()
    if guard == 0:
        prepare()
        # A separate session, or the terminal would send Ctrl-C twice.
        os.setsid()
        os._exit(_guarded(plan))
    with _passing_on(lambda number: os.kill(guard, number)):
        signal.signal(signal.SIGTSTP, lambda *_: _stop_all(guard))
        code = os.waitstatus_to_exitcode(os.waitpid(guard, 0)[1])
    if code != 0:
        kill_descendants()
    return _as_shells_do(code)


def _guarded(plan: Plan) -> int:
    """Runs the job, with restarts; returns the last exit code. Nothing of the job is left then."""
    adopt_orphans()
    options, placement = plan.options, plan.placement
    end_s = math.inf if options.timeout_s is None else time.monotonic() + options.timeout_s
    restarts = Restarts(options.restarts, options.min_hosts, sees_saving=not options.wrap)
    attempts: list[Attempt] = []
    # For each host that is left out, the attempt in which it was lost.
    lost_in: dict[str, Attempt] = {}

    def with_returned() -> Placement:
        for attempt in dict.fromkeys(lost_in.values()):
            names = [name for name, it in lost_in.items() if it is attempt]
            # After an outage of the link, ranks of that attempt may still run there.
            for name in plan.watch.recall(names, attempt.clearing()):
                say(f"{name} answers again")
                del lost_in[name]
        return plan.placement.without(lost_in)

    with _passing_on(lambda number: attempts[-1].send(number) if attempts else None) as received:
        # Only from here on would the folders be removed if the command were killed.
        plan.notes.mkdir(mode=0o700)
        while True:
            try:
                attempts.append(Attempt(plan, placement, restarts.count))
            except LaunchError as error:
                error.show()
                return error.exit_code
            ended = attempts[-1].wait(received, end_s)
            if options.min_hosts and not received and restarts.may_follow(ended):
                placement = with_returned()
            left = None if received else restarts.after(ended, placement)
            if left is None:
                forget_ended()
                # The command does that, too, unless it was killed.
                remove_folders(plan.notes, plan.segments)
                return _as_shells_do(ended.code)
            placement = left
            plan.watch.forget(ended.lost)
            lost_in.update(dict.fromkeys(ended.lost, attempts[-1]))


def _stop_all(guard: int) -> None:
    """Stops the job and this process, as for Ctrl-Z, until the shell continues this process.

    The guard runs on, to end the job if this process is killed.
    """
    job = [pid for pid in descendants() if pid != guard]
    kill(job, signal.SIGSTOP)
    os.kill(os.getpid(), signal.SIGSTOP)
    kill(job, signal.SIGCONT)


def _as_shells_do(code: int) -> int:
    """The exit code for a shell, in which a signal n becomes 128 + n."""
    return code if code >= 0 else 128 - code


@contextmanager
def _passing_on(send: Callable[[int], None]) -> Iterator[list[int]]:
    """Passes signals on; returns the list of those that ask for the end, which grows."""
    received: list[int] = []
    heeded_s = dict[int, float]()

    def handle(number: int, _: FrameType | None) -> None:
        if number in ENDING:
            now_s = time.monotonic()
            if now_s - heeded_s.get(number, -math.inf) < _AT_ONCE_S:
                return
            heeded_s[number] = now_s
            received.append(number)
        send(number)

    # ``nohup`` has set SIGHUP to be ignored, and a shell script SIGINT for jobs in the background.
    unwanted = {x for x in (signal.SIGHUP, signal.SIGINT) if signal.getsignal(x) == signal.SIG_IGN}
    previous = {x: signal.signal(x, handle) for x in PASSED_ON if x not in unwanted}
    try:
        yield received
    finally:
        for number, handler in previous.items():
            signal.signal(number, handler)


class Restarts:
    """Decides whether and where a job is started again, at most ``most`` times.

    It needs ``min_hosts`` hosts for that; None means one.

    Attributes:
        count: the number of restarts so far.
    """

    def __init__(
        self, most: int, min_hosts: int | None = None, *, sees_saving: bool = True
    ) -> None:
        """``sees_saving`` is False for a program that writes its checkpoints without localsgd."""
        self._sees_saving = sees_saving
        self._most, self._min_hosts, self.count = most, min_hosts or 0, 0
        self._saved, self._fruitless = -1, 0

    def may_follow(self, ended: Ended) -> bool:
        """Whether a restart is possible after this end, given enough hosts and progress."""
        is_final = ended.code == 0 or ended.for_good or ended.code in _WANTED
        return not is_final and self.count < self._most

    def after(self, ended: Ended, placement: Placement) -> Placement | None:
        """Where the job is started again, given where it ran; None if it is not.

        Prints the reason in one line.
        """
        if ended.code == 0 or ended.for_good:
            return None
        # The step can be lower than before if the run has returned to an earlier checkpoint.
        if ended.saved >= 0 and ended.saved != self._saved:
            self._saved, self._fruitless = ended.saved, 0
        elif not ended.lost and self._sees_saving:
            self._fruitless += 1
        left = placement.without(ended.lost)
        what, why_not = _what(ended), self._why_not(ended, left)
        if not self._most:
            if ended.lost:
                say(what)
            return None
        if why_not:
            say(f"{what}: not started again: {why_not}")
            return None
        self.count += 1
        start = f"from step {self._saved}" if self._saved >= 0 else "from its newest checkpoint"
        say(f"{what}: started again, {self.count} of {self._most}, {start}, {left}")
        return left

    def _why_not(self, ended: Ended, left: Placement) -> str:
        """Why the job is not started again; empty if it is."""
        if ended.code in _WANTED:
            return _WANTED[ended.code]
        if ended.lost and not left.hosts:
            return "no host is left"
        if len(left.names) < self._min_hosts:
            return f"--min-hosts is {self._min_hosts}, and only {', '.join(left.names)} can be used"
        if self.count == self._most:
            return f"all {self._most} restarts are used"
        if self._fruitless == _MOST_FRUITLESS:
            return f"{_MOST_FRUITLESS} times in a row it saved nothing new"
        return ""


def _what(ended: Ended) -> str:
    """What was lost, as text."""
    if ended.lost:
        plural = "s" if len(ended.lost) > 1 else ""
        return f"lost host{plural} {', '.join(ended.lost)}, which did not answer"
    code = f"a signal ({-ended.code})" if ended.code < 0 else f"exit code {ended.code}"
    return f"{ended.reason or 'the job failed'} ({code})"
