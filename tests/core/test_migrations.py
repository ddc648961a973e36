"""State dicts of earlier versions; ``tests/test_released_files.py`` loads what they have saved."""

from __future__ import annotations

from typing import Any

import numpy as np
import pytest

from localsgd import Topology, every, gossip, solo
from localsgd.arrays.resizing import SavedStates
from localsgd.store import current_entry

pytestmark = pytest.mark.main


@pytest.mark.parametrize("entry", [[{"slow": 1, "momentum": 2}], None])
def test_an_entry_of_today_stays_as_it_is(entry: Any) -> None:
    assert current_entry({"slow weights": entry}, "slow weights") == {"slow weights": entry}
    assert current_entry({"step": 3}, "slow weights") == {}


def test_what_more_workers_saved_under_former_names_becomes_their_mean() -> None:
    def saved_by(rank: int) -> Any:
        return {"slow weights": {"slow": [np.array([1.0 + rank])], "momenta": [np.zeros(1)]}}

    averager = gossip.NoLoCoAverager(every(2), solo())
    states = SavedStates(solo(), Topology.parse("2", 2), saved_by)
    resized = averager.resized_state(states)["slow weights"]
    assert resized == [{"slow": 1.5, "momentum": 0.0}]
