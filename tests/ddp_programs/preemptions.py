"""Runs a job of two ranks for each situation in ``situations.json``, several at a time.

A situation says which ranks have a handler for SIGTERM, which get the signal, what the handler
does, and where rank 0 is then. The argument is by how many steps one rank can be ahead. Each rank
writes what happens to ``NUMBER/events-RANK``.
"""

import json
import multiprocessing
import os
import signal
import sys
import time
from multiprocessing.connection import wait
from pathlib import Path

import torch
import torch.distributed as dist
from torch.distributed import destroy_process_group
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import DataLoader

LEAD = int(sys.argv[1])
# As launchers do, an alarm kills a rank this long after the signal.
GRACE_S = 30
MOST_PROCESSES = 16


def wait_for(name, ranks):
    while not all(Path(f"{name}-{rank}").exists() for rank in ranks):
        time.sleep(0.05)


def stall(batch):
    """Keeps a loader's process where it holds no lock, which would outlive it and hang torch."""
    Path("loading-0").touch()
    multiprocessing.parent_process().join()
    os._exit(0)


class Rank:
    def __init__(self, rank, handlers, signaled, action, place):
        self.rank = rank
        self.handlers = handlers
        self.signaled = signaled
        self.action = action
        self.place = place
        self.steps = 0
        self.should_stop = False

    def record(self, event):
        with Path(f"events-{self.rank}").open("a") as events:
            print(event, self.steps, file=events)

    def handle(self, number, frame):
        # A real handler needs all of these.
        assert frame.f_lineno and dist.get_rank() == self.rank
        assert signal.getsignal(number) == self.handle
        self.record("handler")
        Path(f"handled-{self.rank}").touch()
        self.should_stop = True
        if self.action != "flag":
            self.record("saved")
            {"sys.exit": sys.exit, "os._exit": os._exit}[self.action](0)

    def get_signal(self, *unused):
        Path(f"ready-{self.rank}").touch()
        wait_for("ready", (0, 1))
        signal.alarm(GRACE_S)
        if self.rank in self.signaled:
            signal.raise_signal(signal.SIGTERM)

    def evaluate(self):
        """Takes longer than any handler may wait."""
        wait_for("handled", {*self.handlers} & {*self.signaled})

    def interrupt_rank_0(self, loss):
        if self.place == "backward":
            loss.register_hook(self.get_signal)
            return
        if self.place == "dying loader":
            batches = iter(DataLoader([0], num_workers=1, collate_fn=stall))
            wait_for("loading", [0])
        self.get_signal()
        match self.place:
            case "dying loader":
                multiprocessing.active_children()[0].kill()
                # torch raises on SIGCHLD. One long sleep would miss a signal just before it begins.
                for _ in range(20 * GRACE_S):
                    time.sleep(0.05)
                next(batches)
            case "failing loader":
                next(iter(DataLoader([None])))
            case "failing backward":
                loss.register_hook(lambda grad: 1 / 0)
            case "evaluation":
                self.evaluate()
            case "collective" | "failing collective":
                dist.barrier()
            case "removing the handler":
                signal.signal(signal.SIGTERM, signal.SIG_DFL)
                sys.exit()
            case "destroying the group":
                destroy_process_group()
                sys.exit()
            case "sys.exit":
                sys.exit()
            case "os._exit":
                os._exit(0)

    def interrupt_rank_1(self, loss):
        self.get_signal()
        if self.place in ("round", "collective"):
            self.evaluate()
        if self.place == "collective":
            dist.barrier()
        if self.place in ("failing round", "failing collective"):
            signal.raise_signal(signal.SIGKILL)

    def train(self, model):
        optimizer = torch.optim.SGD(model.parameters(), 0.01)
        is_ahead = self.rank == (0 if self.place in ("round", "failing round") else 1)
        # Rounds follow the steps 8 and 16.
        signal_step = (11 if "round" in self.place else 8) + LEAD * is_ahead
        while not self.should_stop:
            loss = model(torch.randn(2, 4)).square().mean()
            if self.steps == signal_step:
                (self.interrupt_rank_1 if self.rank else self.interrupt_rank_0)(loss)
            time.sleep(0.2 * (self.steps > signal_step))
            loss.backward()
            self.steps += 1
            optimizer.step()
            optimizer.zero_grad()
        self.record("saved")

    def run(self, folder):
        signal.alarm(4 * GRACE_S)
        os.chdir(folder)
        Path(f"events-{self.rank}").touch()
        dist.init_process_group("gloo", f"file://{Path.cwd()}/store", rank=self.rank, world_size=2)
        if self.rank in self.handlers:
            signal.signal(signal.SIGTERM, self.handle)
        # torch's reducer can deadlock when it is freed.
        self.model = DistributedDataParallel(torch.nn.Linear(4, 4))
        try:
            self.train(self.model)
        except (RuntimeError, TypeError, ZeroDivisionError):
            self.record("error")


# The ranks are those of mp.spawn, not of torchrun.
for variable in ("RANK", "WORLD_SIZE", "LOCAL_RANK", "TORCHELASTIC_RUN_ID"):
    del os.environ[variable]
# The first optimizer of a process imports much.
torch.optim.SGD([torch.zeros(1)])
context = multiprocessing.get_context("fork")
processes = []
for number, situation in enumerate(json.loads(Path("situations.json").read_text())):
    while len(running := multiprocessing.active_children()) >= MOST_PROCESSES:
        wait([process.sentinel for process in running], 1)
    Path(str(number)).mkdir()
    for rank in (0, 1):
        processes.append(context.Process(target=Rank(rank, *situation).run, args=[str(number)]))
        processes[-1].start()
    # Jobs start one after the other, so that they only overlap while they wait.
    while processes[-1].is_alive() and not Path(f"{number}/ready-1").exists():
        time.sleep(0.02)
for process in processes:
    process.join()
Path("codes.json").write_text(json.dumps([process.exitcode for process in processes]))
