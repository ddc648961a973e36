"""The table of ``situations.py`` on devices: every cell has the bits that it has on the CPU."""

from __future__ import annotations

import numpy as np
import pytest

from accelerator import MODES, SIM, assert_same
from by_hand import METHODS
from device_program import CpuProgram, DeviceProgram
from localsgd import run_threads
from situations import SITUATIONS
from watchdog import WAIT_S

CELLS = [
    pytest.param(situation, method, row + column, id=f"{situation.__name__}-{method}")
    for row, (situation, refused) in enumerate(SITUATIONS.items())
    for column, method in enumerate(METHODS)
    if method not in refused
]


@pytest.mark.filterwarnings("ignore:Loaded state dict does not contain a step")
@pytest.mark.filterwarnings("ignore:the checkpoint was saved by")
@pytest.mark.parametrize(("situation", "method", "number"), CELLS)
@pytest.mark.parametrize("turn", range(len(MODES)))
def test_every_method_has_the_values_of_the_cpu(situation, method, number, turn, tmp_path):
    if SIM:
        SIM.configure(**[*MODES.values()][(number + turn) % len(MODES)])

    def run(kind):
        folder = tmp_path / kind.__name__

        def body(comm):
            return [*map(np.array, situation(kind(comm, method, folder, by_hand=False)))]

        return run_threads(2, body, hosts="1+1" if number % 2 else "2", deadline_s=WAIT_S)

    assert_same(run(DeviceProgram), run(CpuProgram))
