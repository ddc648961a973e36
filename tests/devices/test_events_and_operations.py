"""What localsgd records and counts on a rank's device."""

from contextlib import nullcontext

import pytest
import torch
import torch.distributed as dist

from localsgd import solo
from localsgd.torch.device import to_host, upload
from localsgd.torch.distributed.gloo_transport import foreign_operations
from localsgd.torch.tuning.timing import time_by_device
from localsgd.tuning.timeline import timeline_of
from support.accelerator import KIND, SIM, device_of, on_connected_devices, simulated


@simulated
def test_events_leave_the_first_device_alone_if_the_program_never_selects_its_own(monkeypatch):
    current = []

    class Event(torch.Event):
        def record(self):
            current.append(torch.accelerator.current_device_index())
            super().record()

    monkeypatch.setattr(torch.get_device_module(KIND), "Event", Event)
    device_of(0)
    weights = torch.ones(4, device=torch.device(KIND, 1))
    time_by_device(comm := solo(), [weights])
    for work in (
        timeline_of(comm).record,
        lambda: to_host([weights]),
        lambda: upload([(weights, torch.zeros(4))]),
    ):
        current.clear()
        work()
        assert {*current} == {1}
    assert torch.accelerator.current_device_index() == 0


def test_a_group_with_two_backends_counts_the_programs_operations_in_both():
    def body(comm, device):
        def exchange():
            # The simulated backend has no messages, so like NCCL it does not number them.
            with pytest.raises(NotImplementedError) if SIM else nullcontext():
                (dist.recv if comm.rank else dist.send)(torch.ones(1, device=device), 1 - comm.rank)

        def is_counted(work):
            before = foreign_operations(dist.group.WORLD)
            work()
            return foreign_operations(dist.group.WORLD) != before

        return [
            is_counted(lambda: dist.all_reduce(torch.ones(1))),
            is_counted(lambda: dist.all_reduce(torch.ones(1, device=device))),
            is_counted(exchange),
            is_counted(lambda: comm.collect(1)),
        ]

    assert on_connected_devices(2, body, "1+1") == [[True, True, True, False]] * 2
