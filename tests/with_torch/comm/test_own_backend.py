"""localsgd's backend of torch.distributed, compared with gloo on the same ranks."""

from __future__ import annotations

from pathlib import Path

import pytest

from cli.jobs import run

LATE = """
import os, signal, torch.distributed as dist
from localsgd.torch.distributed import start_distributed
start_distributed("gloo")
import datetime
group = dist.new_group(timeout=datetime.timedelta(seconds=2))
if dist.get_rank() == 1:
    signal.pause()
dist.barrier(group)
"""


@pytest.mark.long
def test_collectives_messages_groups_ddp_and_fsdp_give_the_results_of_gloo(tmp_path):
    program = Path(__file__).with_name("own_backend_on_ranks.py")
    ended = run("run", "-n", "3", "--layout", "2+1", str(program), str(tmp_path))
    assert (ended.returncode, ended.stdout) == (0, "like gloo\n" * 3), ended.stderr


@pytest.mark.long
def test_a_late_rank_is_named_as_in_a_round(tmp_path):
    (tmp_path / "job.py").write_text(LATE)
    ended = run("run", "-n", "2", str(tmp_path / "job.py"))
    assert "(deadline 2 s) in barrier (collective 1) for rank 1" in ended.stderr
