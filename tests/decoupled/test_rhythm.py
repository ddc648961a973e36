"""Workers of one speed come to offer their copies together, whenever they have begun."""

from __future__ import annotations

import json
from collections.abc import Sequence
from pathlib import Path

import numpy as np
import pytest

from localsgd import Arena, Communicator, DecoupledDiLoCo, Quorum, optim
from localsgd.averagers.decoupled.offers import Rhythm
from localsgd.core.schedules import Streaming
from localsgd.simulate import simulate
from support.marked import long

PERIOD, STEPS, STEP_S = 16, 160, 0.1


@pytest.mark.parametrize(
    "behind", [[0, 0, 7], *long([0, 5, 11], [15, 0, 8, 4], [0, 0, 0, 0, 3, 7, 9, 14])]
)
def test_copies_are_new_when_they_are_merged(tmp_path: Path, behind: Sequence[int]) -> None:
    """Workers who are so many behind: all are in one merge in a period."""

    def body(comm: Communicator) -> None:
        arena = Arena({"a": np.ones(4), "b": np.ones(4)}, comm)
        sgd, quorum = optim.SGD(arena, lr=0.1), Quorum(margin=0.9, longest_s=60 * STEP_S)
        training = DecoupledDiLoCo(sgd, PERIOD, 2, delay=3, quorum=quorum, log=tmp_path)
        for _ in range(STEPS):
            arena.grad.flat[:] = arena.flat
            training.step()
        training.flush()

    late = {(rank, 1): seconds * STEP_S for rank, seconds in enumerate(behind)}
    hosts, network = str(len(behind)), "host=50GB/s,1us"
    simulate(
        body, workers=len(behind), hosts=hosts, network=network, step_time_s=STEP_S, stragglers=late
    )
    lines = [
        json.loads(line)
        for path in sorted(tmp_path.glob("owner-*"))
        for line in path.read_text().splitlines()
    ]
    for fragment in range(2):
        merges = [x for x in lines if x["kind"] == "merge" and x["fragment"] == fragment]
        # After a few in which they find together.
        for merge in merges[5:-1]:
            offered = [who["step"] + behind[who["rank"]] for who in merge["who"]]
            assert len(offered) == len(behind), merge
            assert max(offered) - min(offered) <= 3, merge
        assert len(merges) >= STEPS // PERIOD - 1


def test_who_is_late_twice_does_not_wait_for_the_right_moment() -> None:
    rhythm = Rhythm(Streaming(PERIOD, 4), 1)
    assert rhythm.due == 4
    rhythm.miss(6, 16)
    assert rhythm.due == 6 + 14
    rhythm.miss(22, 16)
    assert rhythm.due == 20
    # Merged after step 38, where it had been for 12 steps before the others came.
    rhythm.settle(38, 24, 12)
    assert rhythm.due == 24 + 16 + 11
    rhythm.begin(60)
    assert rhythm.due == 64
