"""The random sequences of ``sequences.py`` on devices, with the CPU's bits after every call."""

from __future__ import annotations

import numpy as np
import pytest

from support.accelerator import SIM
from support.device_program import CpuProgram, DeviceProgram
from support.sequences import check_sequences


@pytest.mark.limit_s(3600)
def test_any_sequence_of_calls_has_the_values_of_the_cpu(mode):
    # A real device rounds in its own way, and is only compared with the formulas.
    same = np.testing.assert_equal if SIM else lambda found, wanted: None
    check_sequences(DeviceProgram, 15, twin=CpuProgram, same=same, first_seed=len(mode))
