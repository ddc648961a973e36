"""The table of ``situations.py`` with numpy arrays."""

from __future__ import annotations

from copy import deepcopy

import pytest

from support.array_program import ArrayProgram
from support.by_hand import METHODS
from support.situations import SITUATIONS, cells, check_cell

pytestmark = pytest.mark.main


def a_deep_copy(program):
    deepcopy((program.layers, program.start()))


@pytest.mark.parametrize("hosts", ["2+1", "1+1", "1"])
@cells({**SITUATIONS, a_deep_copy: dict.fromkeys(METHODS, "copy the values instead")})
def test_every_method_is_as_written_out_by_hand_or_refuses(cell, hosts, tmp_path):
    check_cell(ArrayProgram, cell, hosts, tmp_path)
