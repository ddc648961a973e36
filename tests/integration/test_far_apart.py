"""Rounds without a barrier between hosts whose links are slow, and lose packets."""

from __future__ import annotations

import json
import sys
from pathlib import Path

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


@pytest.mark.long
@pytest.mark.parametrize("ranks", [[1, 1], [2, 1]])
def test_no_step_waits_for_a_link(tmp_path: Path, ranks: list[int]) -> None:
    """There and back takes a tenth of a second, half of the time between two merges."""
    script, size = tmp_path / "job.py", sum(ranks)
    script.write_text(PROGRAM)
    with hosts_up(ranks, delay_s=DELAY_S, loss=LOSS) as hosts:
        ended = hosts.run([sys.executable, str(script)], timeout_s=JOB_S)
    assert ended.returncode == 0, ended.stderr
    found = [json.loads(line) for line in ended.stdout.splitlines()]
    merged = {(fragment, rank) for its, _, _ in found for fragment, rank in its}
    assert merged == {(fragment, rank) for fragment in range(2) for rank in range(size)}
    # A step that waits does so in every period, whereas a busy machine delays some at random.
    fastest_s = [min(took_s[phase::40]) for _, took_s, _ in found for phase in range(40)]
    assert max(fastest_s) < DELAY_S
    assert [model for *_, model in found] == [found[0][2]] * size
