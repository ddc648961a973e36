"""bitsandbytes pages moments into memory that the CPU and the device share."""

import pytest
import torch

from localsgd.tuning.adam_state import scale, second_moment

pytestmark = pytest.mark.main


@pytest.fixture
def state(monkeypatch):
    """Its moment is 1, until a kernel that the device has queued makes it 4."""
    moment = torch.ones(2, 2)
    moment.is_paged = True
    monkeypatch.setattr(torch.accelerator, "synchronize", lambda: moment.fill_(4))
    return {"state2": moment}


def test_a_paged_moment_is_scaled_after_the_step_that_writes_it(state):
    scale(state, ["state2"], 0.5)
    assert state["state2"].unique().tolist() == [2]


def test_a_paged_moment_is_read_after_the_step_that_writes_it(state):
    assert second_moment(state).unique().tolist() == [4]
