"""The random sequences of ``sequences.py`` with PyTorch."""

from __future__ import annotations

import pytest

from support.sequences import check_sequences
from support.tensor_program import TensorProgram


@pytest.mark.long
@pytest.mark.limit_s(3600)
def test_any_sequence_of_calls_is_as_written_out_by_hand():
    check_sequences(TensorProgram, 100)
