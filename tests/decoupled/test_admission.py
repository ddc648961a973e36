"""Which workers may join a running job, and under which number."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any

import numpy as np

from localsgd.averagers.decoupled.admission import Admission
from localsgd.averagers.decoupled.handshake import Secret
from localsgd.averagers.decoupled.invitation import Endpoint
from localsgd.averagers.decoupled.roster import HAD, Roster


def test_every_worker_has_a_number_of_its_own() -> None:
    """Numbers are given by the job; one that a worker brings must be that of its replacement."""
    pages = {worker: np.zeros(HAD, np.int64) for worker in range(2)}
    roster = Roster(0, [[0], [1]], pages, 60.0)
    endpoints = {worker: Endpoint(["127.0.0.1"], 1 + worker) for worker in range(2)}
    mirror: Any = SimpleNamespace(roster=roster, endpoints=endpoints)
    admission = Admission(mirror, Secret("a", "b", "c"), ["w"], 9, memoryview(b"\5"))

    def answer(worker: object) -> Any:
        found = admission.answer({"lines": ["w"], "worker": worker})
        return found.get("worker", found["kind"])

    assert [answer(None), answer(None)] == [2, 4]
    assert [answer(worker) for worker in (7, 0, [1], "6")] == ["refused"] * 4
    assert admission.invitation_for(7).worker == 7 and answer(7) == 7
    roster.admit(7, pages[1], is_replacement=False)
    assert answer(7) == "refused"
    # A worker that nobody connects to needs no private key.
    assert admission.open_invitation().facts() == {
        "key": "a",
        "certificate": "b",
        "workers": [[0, ["127.0.0.1"], 1], [1, ["127.0.0.1"], 2]],
    }
