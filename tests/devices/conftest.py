"""What holds for every test on devices: no copy reads memory that the host has changed since."""

from __future__ import annotations

import pytest
import torch

from support.accelerator import MODES, SIM, device_of
from with_torch.conftest import pytest_runtest_call  # noqa: F401


def races():
    """Runs all that is queued, and counts the races of all devices."""
    found = 0
    for rank in reversed(range(torch.accelerator.device_count())):
        torch.accelerator.synchronize(device_of(rank))
        found += SIM.counters()["races"] if SIM else 0
    return found


@pytest.fixture(autouse=True)
def no_races(request):
    before = races()
    yield
    found = races() - before
    if SIM:
        SIM.configure()
    assert bool(found) == ("racing" in request.fixturenames)


@pytest.fixture
def racing():
    """For a test that must cause a race."""


@pytest.fixture(params=MODES if SIM else ["real"])
def mode(request):
    """Runs a test with each behavior of the simulated device."""
    if SIM:
        SIM.configure(**MODES[request.param])
    return request.param
