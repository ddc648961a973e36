"""A program that ends directly after a collective of gloo ends with exit code 0."""

import subprocess
import sys

import pytest

# The threads of gloo get a core last, as on a busy machine.
PROGRAM = """
import os
import sys
import time
from pathlib import Path

import torch
import torch.distributed as dist

import localsgd.torch

dist.init_process_group("gloo", store=dist.HashStore(), rank=0, world_size=1)
threads = []
while len(threads) < 2:
    time.sleep(0.01)
    tasks = Path("/proc/self/task").iterdir()
    threads = [int(task.name) for task in tasks if "runloop" in (task / "comm").read_text()]
for thread in threads:
    os.sched_setscheduler(thread, os.SCHED_IDLE, os.sched_param(0))
sys.setswitchinterval(0.05)
dist.all_reduce(torch.ones(3), async_op=True)
"""


@pytest.mark.long
def test_the_threads_of_gloo_finish_before_python_shuts_down():
    ended = subprocess.run([sys.executable, "-c", PROGRAM], capture_output=True, timeout=120)
    assert ended.returncode == 0, ended.stderr
