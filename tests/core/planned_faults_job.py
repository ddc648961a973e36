"""Two ranks with a fault in a planned round; ``test_planned_faults.py`` checks what they print.

Its arguments are the name of a function here, and the kinds of buffers.
"""

import os
import signal
import sys
import threading
import time
import traceback
from pathlib import Path

import numpy as np

import localsgd

BUFFERS = {
    "small": lambda comm: [np.zeros(5), np.zeros(3)],
    "staged": lambda comm: [np.zeros(700_000), np.zeros(3)],
    "shared": lambda comm: localsgd.Arena([np.zeros(100_000)], comm),
}
world = localsgd.world()
PIDS = world.collect(os.getpid())


class Training:
    """Has had three rounds in its own group."""

    def __init__(self, kind, **patience):
        self.kind = kind
        comm = localsgd.world(**patience).split(0)
        self.params = BUFFERS[kind](comm)
        self.averager = localsgd.ModelAverager(localsgd.every(1), comm)
        for _ in range(3):
            self.step()

    def step(self):
        self.averager.average_parameters(self.params)

    def step_until_error(self):
        try:
            while True:
                self.step()
        except (localsgd.RankFailure, KeyboardInterrupt) as error:
            frames = traceback.walk_tb(error.__traceback__)
            self.report(frames, f"{type(error).__name__}: {error}")

    def report(self, frames, text):
        routes = [
            frame.f_locals["plan"].route.name.lower()
            for frame, _ in frames
            if frame.f_code.co_name == "run_planned"
        ]
        place = "planned" if routes == [self.kind] else "other"
        step = self.averager.step + 1
        os.write(1, f"rank {world.rank} in {place} {self.kind} round {step}: {text}\n".encode())


def wait_until(condition):
    while not condition():
        time.sleep(0.01)


def state_of_rank_1():
    try:
        return Path(f"/proc/{PIDS[1]}/stat").read_text().rpartition(") ")[2][0]
    except (FileNotFoundError, ProcessLookupError):
        return "Z"


def when_waiting(action):
    """Calls ``action`` with the main thread's frames, once that thread waits in a collective."""
    main = threading.get_ident()

    def frames():
        return list(traceback.walk_stack(sys._current_frames()[main]))

    def watch():
        wait_until(lambda: any(frame.f_code.co_name == "until" for frame, _ in frames()))
        action(frames())

    threading.Thread(target=watch, daemon=True).start()


def killed(kinds):
    trainings = [Training(kind) for kind in kinds]
    world.barrier()
    if world.rank == 1:
        os.kill(os.getpid(), signal.SIGKILL)
    for training in trainings:
        training.step_until_error()
    world.shrink()


def killed_after_entering(kinds):
    """Rank 0 passes the first barrier of the round."""
    training = Training(*kinds)
    world.barrier()
    if world.rank == 1:
        when_waiting(lambda _: os.kill(os.getpid(), signal.SIGKILL))
    else:
        wait_until(lambda: state_of_rank_1() == "Z")
    training.step_until_error()
    world.shrink()


def stopped(kinds):
    trainings = [Training(kind, deadline_s=2) for kind in kinds]
    world.barrier()
    if world.rank == 1:
        os.kill(os.getpid(), signal.SIGSTOP)
    else:
        wait_until(lambda: state_of_rank_1() == "T")
        for training in trainings:
            training.step_until_error()
        os.kill(PIDS[1], signal.SIGCONT)
    world.barrier()


def late(kinds):
    """Rank 1 arrives once rank 0 has written to the file ``stderr`` that it is waiting."""
    trainings = [Training(kind, deadline_s=1, on_late="wait") for kind in kinds]
    if world.rank == 0:
        os.dup2(os.open("stderr", os.O_WRONLY | os.O_CREAT), 2)
    for training in trainings:
        world.barrier()
        size = os.path.getsize("stderr")
        world.barrier()
        if world.rank == 0:
            when_waiting(lambda frames, training=training: training.report(frames, "waiting"))
        else:
            wait_until(lambda size=size: "has waited" in Path("stderr").read_text()[size:])
        training.step()
        assert training.averager.rounds == 4


def interrupted(kinds):
    for kind in kinds:
        training = Training(kind)
        world.barrier()
        if world.rank == 0:
            when_waiting(lambda _: os.kill(os.getpid(), signal.SIGINT))
            training.step_until_error()
        world.barrier()
        if world.rank == 1:
            training.step_until_error()


globals()[sys.argv[1]](sys.argv[2:])
