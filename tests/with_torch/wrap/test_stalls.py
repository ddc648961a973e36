"""The program's collectives count as waiting, and are named, also if they return at once."""

import time
from types import SimpleNamespace
from unittest.mock import Mock, patch

import pytest
import torch
import torch.distributed as dist

from localsgd.wrap import stalls
from torch_ranks import run_ranks


def watched(step, device, steps):
    """The seconds that the report gets in local steps, and the warnings."""
    waits, said = [], []
    report = SimpleNamespace(steps=0, is_local=True, trainings=[], add_wait=waits.append)
    with patch.object(stalls, "say_once", said.append):
        watch = stalls.Stalls(report, dist.HashStore(), torch.device(device))
        for _ in range(steps):
            step()
            report.steps += 1
        watch.stop()
    return sum(waits), said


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


def test_the_time_between_events_of_a_device_counts():
    """The simulated device has no clock. Here each start and each wait takes 100 s."""

    def body(rank):
        event = Mock(query=lambda: True, elapsed_time=lambda end: 100_000.0)
        with patch("torch.Event", return_value=event), patch("torch.accelerator.current_stream"):
            return watched(lambda: dist.all_reduce(torch.ones(1)), "meta", 6)

    seconds, (warning,) = run_ranks(2, body)[0]
    # The events of the last wait have not been read.
    assert seconds == pytest.approx(1100, abs=10)
    assert f"most of all at {__file__}:" in warning
