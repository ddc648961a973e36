"""Rounds without a barrier between hosts whose links are slow, and lose packets."""

from __future__ import annotations

import json
import sys
from pathlib import Path
from typing import Any

import pytest

from integration.on_hosts import hosts_up
from support.watchdog import JOB_S

DELAY_S, LOSS = 0.025, 0.01
PROGRAM = """
import json, sys, time
import numpy as np
import localsgd
from localsgd import Arena, DecoupledDiLoCo, optim

comm = localsgd.world(deadline_s=60)
arena = Arena({name: np.zeros(1000) for name in "ab"}, comm)
training = DecoupledDiLoCo(optim.SGD(arena, lr=0.1), 40, 2, delay=20, staleness=10**9)
averager, merged, took_s = training.averager, set(), []
# Until copies of all workers were in merges of both fragments; the owners know.
while averager.step < 400 or averager.merged_samples < 800:
    arena.grad.flat[:] = arena.flat - comm.rank
    time.sleep(0.005)
    begin = time.monotonic()
    training.step()
    took_s.append(time.monotonic() - begin)
for line in averager.rule.part.new_events():
    merged.update((line["fragment"], who["rank"]) for who in line.get("who", ()))
training.flush()
print(json.dumps([sorted(merged), took_s[1:], arena.flat[[0, -1]].tolist()]))
"""


def train(folder: Path, ranks: list[int]) -> list[Any]:
    """For each rank: who was in its merges, its steps' times for the benchmark, and its model."""
    script = folder / "job.py"
    script.write_text(PROGRAM)
    with hosts_up(ranks, delay_s=DELAY_S, loss=LOSS) as hosts:
        ended = hosts.run([sys.executable, str(script)], timeout_s=JOB_S)
    assert ended.returncode == 0, ended.stderr
    return [json.loads(line) for line in ended.stdout.splitlines()]


@pytest.mark.long
@pytest.mark.parametrize("ranks", [[1, 1], [2, 1]])
def test_all_workers_are_merged_and_end_equal(tmp_path: Path, ranks: list[int]) -> None:
    """There and back takes a tenth of a second, half of the time between two merges."""
    results = train(tmp_path, ranks)
    size = sum(ranks)
    merged = {(fragment, rank) for merges, _, _ in results for fragment, rank in merges}
    assert merged == {(fragment, rank) for fragment in range(2) for rank in range(size)}
    assert [model for *_, model in results] == [results[0][2]] * size
