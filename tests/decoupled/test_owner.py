"""How often an owner looks, as training needs it and so that it costs little; when it is done."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any

import numpy as np
import pytest

from localsgd import Arena, Communicator, DecoupledDiLoCo, RankFailure, optim, run_threads
from localsgd.averagers.decoupled.owner import Owner


def naps(comm: Communicator) -> list[float]:
    """After looks of no time, of 0.1 ms, and of no time that serve links; no copy is there."""
    arena = Arena({"w": np.ones(4)}, comm)
    training = DecoupledDiLoCo(optim.SGD(arena, lr=0.1), period=10, fragments=1)
    training.step()
    owner = training.averager.rule.part.owner
    found = [owner.nap_s(look_s, serves=False) for look_s in (0.0, 1e-4)]
    found.append(owner.nap_s(0.0, serves=True))
    training.flush()
    return found


def test_who_merges_looks_often_but_naps_150_times_as_long_as_it_looks() -> None:
    of_owner, *others = run_threads(3, naps)
    assert of_owner == pytest.approx([0.5e-3, 15e-3, 0.5e-3])
    # They show that they are alive, and see it of others; links wait for nobody so long.
    assert others == [pytest.approx([50e-3, 50e-3, 12.5e-3])] * 2


def test_who_merges_as_recorded_is_done_once_its_last_merge_is_shown() -> None:
    """Its replica has it later than it was merged: who rested before would keep it from others."""
    to_come, shown = ["the last merge"], list[str]()
    held: Any = SimpleNamespace(show=lambda number: None, is_shown=lambda: bool(shown))
    recorded: Any = SimpleNamespace(next_merge=lambda fragment: next(iter(to_come), None))
    roster: Any = SimpleNamespace(
        me=0, founders=[0], home=0, keeper=lambda fragment, host: 0, owner=lambda fragment: 0
    )
    mirror: Any = SimpleNamespace(roster=roster, shared=SimpleNamespace(merged=[None]))
    membership: Any = SimpleNamespace(mirror=mirror, links=None, replacements=None)
    owner = Owner(membership, lambda fragment: held, recorded, merges=False)
    assert not owner.is_done()
    last = to_come.pop()
    assert not owner.is_done()
    shown.append(last)
    assert owner.is_done()


def test_a_joined_worker_that_was_suspended_is_told_to_join_again() -> None:
    """As on a laptop that has slept for longer than ``lost_after_s``."""
    roster: Any = SimpleNamespace(
        me=2, founders=[0, 1], page=np.zeros(8), cut_off=True, kind="rank"
    )
    mirror: Any = SimpleNamespace(roster=roster, shared=None)
    membership: Any = SimpleNamespace(mirror=mirror, links=None, replacements=None)
    owner = Owner(membership, lambda fragment: membership, None, merges=True)
    with pytest.raises(RankFailure, match="others continue without it; run localsgd join again"):
        owner.check()
