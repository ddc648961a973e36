"""A ``Survival`` repeats the collectives with which a PyTorch training follows its parameters."""

from __future__ import annotations

import pytest

from support.losing import CALLS, check_loss_in_every_collective
from support.tensor_program import TensorProgram


@pytest.mark.long
@pytest.mark.filterwarnings("ignore:the checkpoint was saved by")
@pytest.mark.parametrize("call", CALLS)
@pytest.mark.parametrize("method", ["DiLoCo", "StreamingDiLoCo"])
def test_a_worker_may_be_lost_in_any_collective_of_a_call(method, call, tmp_path, pytestconfig):
    assert check_loss_in_every_collective(TensorProgram, method, call, tmp_path, pytestconfig) > 1
