"""The program's collectives count as waiting, and are named, also if they return at once."""

import time
from unittest.mock import patch

import pytest
import torch
import torch.distributed as dist

from localsgd import solo
from localsgd.tuning.setting import Setting
from localsgd.tuning.timeline import Activity
from localsgd.wrap import stalls
from localsgd.wrap.report import Report
from support.torch_ranks import run_ranks

pytestmark = pytest.mark.main


def watched(step, device, steps):
    """The seconds that the report gets in local steps, and the warnings."""
    said, comm = [], solo()
    report = Report()
    report.add(comm).setting = Setting(period=4)
    with patch.object(stalls, "say_once", said.append):
        watch = stalls.Stalls(report, dist.HashStore(), torch.device(device))
        for _ in range(steps):
            step()
            report.trainings[0].steps += 1
        watch.stop()
    return report.timeline.read()[Activity.IN_COLLECTIVES], said


def test_the_wait_for_the_first_of_several_collectives_counts():
    def body(rank):
        def step():
            if rank:
                dist.recv(torch.ones(1), 0), time.sleep(0.5)
            first = dist.all_to_all_single(torch.ones(2), torch.ones(2), async_op=True)
            second = dist.all_reduce(torch.ones(1), async_op=True)
            if not rank:
                dist.send(torch.ones(1), 1)
            first.wait(), second.wait()

        return watched(step, "cpu", 1)[0]

    assert run_ranks(2, body)[0] > 0.25
