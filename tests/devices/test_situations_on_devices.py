"""The table of ``situations.py`` on devices: every cell has the bits that it has on the CPU."""

from __future__ import annotations

import numpy as np
import pytest

from localsgd import run_threads
from support.accelerator import MODES, SIM, assert_same
from support.by_hand import METHODS
from support.device_program import CpuProgram, DeviceProgram
from support.situations import SITUATIONS
from support.watchdog import WAIT_S
from with_torch.training.test_situations import OF_TORCH, sparse_gradients


def pytest_generate_tests(metafunc):
    """Every fourth diagonal of the table, each in one mode; with ``--every``, all in all modes."""
    every, cells = metafunc.config.getoption("--every"), []
    for row, (situation, refused) in enumerate({**SITUATIONS, **OF_TORCH}.items()):
        for column, method in enumerate(METHODS):
            # The simulated device has no sparse tensors.
            if method in refused or (SIM and situation is sparse_gradients):
                continue
            turn, skipped = divmod(row + column, 4)
            modes = [*MODES] if every else [] if skipped else [[*MODES][turn % len(MODES)]]
            cells += [
                pytest.param(
                    (situation, method, ["2", "1+1"][row % 2], mode),
                    id=f"{situation.__name__}-{method}-{mode}",
                )
                for mode in (modes if SIM else modes[:1])
            ]
    if "cell" in metafunc.fixturenames:
        metafunc.parametrize("cell", cells)


@pytest.mark.filterwarnings("ignore:torch.compile.optimizer.step. leaves")
@pytest.mark.filterwarnings("ignore:Loaded state dict does not contain a step")
@pytest.mark.filterwarnings("ignore:the checkpoint was saved by")
def test_every_method_has_the_values_of_the_cpu(cell, tmp_path):
    situation, method, hosts, mode = cell
    if SIM:
        SIM.configure(**MODES[mode])

    def run(kind):
        def body(comm):
            program = kind(comm, method, tmp_path / kind.__name__, by_hand=False)
            return [*map(np.array, situation(program))]

        return run_threads(2, body, hosts=hosts, deadline_s=WAIT_S)

    assert_same(run(DeviceProgram), run(CpuProgram))
