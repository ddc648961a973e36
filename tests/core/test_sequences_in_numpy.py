"""The random sequences of ``sequences.py`` with numpy."""

from __future__ import annotations

import pytest

from support.array_program import ArrayProgram
from support.sequences import check_sequences

pytestmark = pytest.mark.main


@pytest.mark.long
@pytest.mark.limit_s(3600)
def test_any_sequence_of_calls_is_as_written_out_by_hand():
    check_sequences(ArrayProgram, 200)
