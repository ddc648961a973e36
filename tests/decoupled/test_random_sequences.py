"""Random sequences of calls obey the laws of asynchronous training, in numpy."""

from __future__ import annotations

import pytest

from localsgd.averagers.decoupled import admission
from support.asynchronous_sequences import ArrayModel, check_sequences


@pytest.mark.long
def test_random_sequences_obey_the_laws(monkeypatch):
    monkeypatch.setattr(admission, "_HEARD_S", 0.0)
    check_sequences(ArrayModel, 20)
