"""Workers that a script starts itself, and whose ``init_process_group`` was dropped."""

from __future__ import annotations

import os
import sys

import pytest

from support.watchdog import run_program

PROGRAM = """
import multiprocessing, os, sys
import torch.multiprocessing
from localsgd.torch import world

def work(rank, variables):
    os.environ.update(variables)
    assert world().size == 1

def say(name):
    print(f"[{name}]", file=sys.stderr, flush=True)

def processes(variables):
    for rank in range(2):
        process = multiprocessing.get_context("fork").Process(target=work, args=(rank, variables))
        process.start()
        process.join()

def spawn(count, variables):
    torch.multiprocessing.start_processes(work, (variables,), count, start_method="fork")

say("spawn"), spawn(2, {})
say("variables"), spawn(2, {"WORLD_SIZE": "2"})
say("address"), processes({"MASTER_PORT": "29500"})
say("one"), spawn(1, {"MASTER_PORT": "29500"})
say("pool"), processes({})
say("meant"), spawn(2, {"LOCALSGD_HOSTS": "1"})
"""


@pytest.mark.long
def test_they_say_that_they_train_alone_unless_nothing_shows_that_they_belong_together():
    variables = {k: it for k, it in os.environ.items() if k not in ("WORLD_SIZE", "MASTER_PORT")}
    ended = run_program([sys.executable, "-c", PROGRAM], env=variables)
    assert ended.returncode == 0, ended.stderr
    parts = (part.partition("]") for part in f"\n{ended.stderr}".split("\n[")[1:])
    counts = {name: printed.count("this process trains alone") for name, _, printed in parts}
    assert counts == {"spawn": 1, "variables": 2, "address": 2, "one": 0, "pool": 0, "meant": 0}
