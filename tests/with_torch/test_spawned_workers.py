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
    try:
        torch.multiprocessing.start_processes(work, (variables,), count, start_method="fork")
    except torch.multiprocessing.ProcessRaisedException as error:
        assert "call torch.distributed.init_process_group in each" in str(error)
        print("refused", file=sys.stderr, flush=True)

say("spawn"), spawn(2, {})
say("variables"), spawn(2, {"WORLD_SIZE": "2"})
say("address"), processes({"MASTER_PORT": "29500"})
say("one"), spawn(1, {"MASTER_PORT": "29500"})
say("pool"), processes({})
say("meant"), spawn(2, {"LOCALSGD_HOSTS": "1"})
"""


@pytest.mark.long
def test_those_of_spawn_are_refused_and_others_warn_if_they_seem_to_belong_together():
    variables = {k: it for k, it in os.environ.items() if k not in ("WORLD_SIZE", "MASTER_PORT")}
    ended = run_program([sys.executable, "-c", PROGRAM], env=variables)
    assert ended.returncode == 0, ended.stderr
    parts = (part.partition("]") for part in f"\n{ended.stderr}".split("\n[")[1:])
    printed = {name: text for name, _, text in parts}
    assert [name for name, text in printed.items() if "refused" in text] == ["spawn", "variables"]
    assert printed["address"].count("this process trains alone") == 2
    assert [printed[name].strip() for name in ("one", "pool", "meant")] == ["", "", ""]
