"""Runs the programs of ``ddp_programs/``, which know nothing of localsgd, with and without wrap.

Importing torch takes longer than they do. So this file also runs as a program, which imports it
once and then forks the two ranks of each job, with the variables that torchrun would give them.
"""

from __future__ import annotations

import gc
import json
import os
import runpy
import socket
import sys
from dataclasses import dataclass, field
from importlib import import_module
from pathlib import Path

from watchdog import run_program

PROGRAMS = Path(__file__).with_name("ddp_programs")
WRAP = [sys.executable, "-m", "localsgd.cli", "wrap"]
SYNCHRONOUS = {"LOCALSGD_WRAP": json.dumps({"settings": {}})}
SLOW_LINK = {"LOCALSGD_SLOW_LINK": "1"}


def fixed(**setting):
    """The variable of ``--settings`` with one setting from the start."""
    return {"LOCALSGD_WRAP": json.dumps({"settings": {0: setting}})}


def free_port():
    with socket.create_server(("127.0.0.1", 0)) as free:
        return str(free.getsockname()[1])


def environment(**variables):
    """For a job of two ranks on loopback, which count as two hosts."""
    usual = {name: it for name, it in os.environ.items() if name != "LOCALSGD_COMPILE"}
    return {
        **usual,
        "OMP_NUM_THREADS": "1",
        "GLOO_SOCKET_IFNAME": "lo",
        "LOCALSGD_HOSTS": "1+1",
        "MASTER_ADDR": "127.0.0.1",
        "MASTER_PORT": free_port(),
        "HF_HUB_DISABLE_TELEMETRY": "1",
        **variables,
    }


@dataclass
class Job:
    """A program with its arguments, the folder in which it runs, and afterwards how it ended."""

    words: list[str]
    folder: Path
    variables: dict[str, str] = field(default_factory=dict)
    codes: list[int] = field(default_factory=list)
    errors: list[str] = field(default_factory=list)

    @property
    def said(self):
        return "".join(self.errors)

    def result(self, name="result.pt"):
        assert self.codes == [0, 0], self.said
        return import_module("torch").load(self.folder / name)


def run_forked(jobs, *, wrapped, imports=()):
    """Runs jobs one after the other; ``imports`` are further modules that they all need."""
    modules = ["torch._dynamo", *imports, *["localsgd.torch", "localsgd.frameworks"] * wrapped]
    listed = [[job.words, str(job.folder), job.variables] for job in jobs]
    for job in jobs:
        job.folder.mkdir(exist_ok=True)
    command = [*WRAP * wrapped, sys.executable, "-u", __file__, json.dumps([modules, listed])]
    ended = run_program(command, env=environment())
    assert ended.returncode == 0, ended.stderr
    for index, (job, codes) in enumerate(zip(jobs, json.loads(ended.stdout), strict=True)):
        job.codes = codes
        job.errors = [(job.folder / f"errors-{index}-{rank}").read_text() for rank in range(2)]


def assert_like_ddp(ddp, synchronous, local):
    """For what ``task.save`` has written: DDP's weights, and others that have learned as much."""
    assert (synchronous["weights"] - ddp["weights"]).abs().max() < 1e-5
    assert (local["weights"] - ddp["weights"]).abs().max() > 1e-3
    # Local steps cost some loss, here most of all because there are few.
    assert local["fall"] > 0.75 * ddp["fall"]


def _fork_jobs(modules, jobs):
    for module in modules:
        import_module(module)
    # Each new training collects garbage, which would take longer than its steps.
    gc.freeze()
    codes = []
    for index, (words, folder, variables) in enumerate(jobs):
        port, ranks = free_port(), []
        for rank in "01":
            if child := os.fork():
                ranks.append(child)
                continue
            os.chdir(folder)
            output = os.open(f"errors-{index}-{rank}", os.O_CREAT | os.O_WRONLY)
            os.dup2(output, 1), os.dup2(output, 2)
            os.environ.update(variables, RANK=rank, LOCAL_RANK=rank, MASTER_PORT=port)
            os.environ.update(WORLD_SIZE="2", LOCAL_WORLD_SIZE="2", TORCHELASTIC_RUN_ID=port)
            sys.argv, sys.path[0] = words, str(PROGRAMS)
            kept = runpy.run_path(str(PROGRAMS / words[0]), run_name="__main__")  # noqa: F841
            # torch's reducer deadlocks if it frees a gloo group whose threads still hold tensors.
            if "LOCALSGD_WRAP" not in os.environ:
                os._exit(0)
            sys.exit()
        codes.append([os.waitstatus_to_exitcode(os.waitpid(it, 0)[1]) for it in ranks])
    print(json.dumps(codes))


if __name__ == "__main__":
    _fork_jobs(*json.loads(sys.argv[1]))
