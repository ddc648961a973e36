"""A flush in the middle of training, for evaluation or a checkpoint."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import numpy as np
import pytest

from localsgd import (
    Arena,
    Checkpoints,
    Communicator,
    DecoupledAverager,
    DecoupledDiLoCo,
    Merging,
    Quorum,
    every,
    optim,
    outer,
    run_threads,
)
from support.watchdog import WAIT_S


@pytest.mark.parametrize("how", ["mean", "directions"])
def test_a_flush_gives_the_mean_and_the_next_outer_step_includes_everything(how: Any) -> None:
    """Rank 0 moves by 1 in every step, and rank 1 by 3: 2 on average.

    The merge after step 2 moves by 4, times 0.5. An outer step in a flush, or one that starts from
    its mean, would give other values. The merge after step 4 has momentum: 2 + 0.5 (0.5 · 4 + 4).
    """
    options: dict[str, Any] = {"merging": Merging(how), "quorum": Quorum(2), "on_time": True}

    def work(comm: Communicator) -> list[float]:
        params = Arena({"w": np.zeros(1)}, comm)
        momentum = outer.SGD(0.5, momentum=0.5)
        averager = DecoupledAverager(2, 1, comm, outer=momentum, delay=0, **options)
        averager.begin(params)
        found = []
        for _ in range(4):
            params.flat[:] += 1 + 2 * comm.rank
            averager.average_parameters(params)
            found.append(float(params.flat[0]))
            for _ in range(2):
                averager.flush(params)
                found.append(float(params.flat[0]))
        return found

    one, other = run_threads(2, work, deadline_s=WAIT_S)
    assert one == [1, 2, 2, 2, 2, 2, 3, 4, 4, 5, 5, 5]
    assert other == [3, 2, 2, 2, 2, 2, 5, 4, 4, 5, 5, 5]


@pytest.mark.filterwarnings("ignore:the checkpoint was saved by")
def test_another_number_of_workers_continues_from_a_checkpoint(tmp_path: Path) -> None:
    """All workers have the same gradients, so their number does not change the result."""

    def work(comm: Communicator, *, loads: bool) -> bytes:
        params = Arena({name: np.zeros(5) for name in "abcd"}, comm)
        quorum = Quorum(comm.size)
        training = DecoupledDiLoCo(optim.SGD(params, lr=0.05), 4, 4, quorum=quorum, on_time=True)
        parts = {"params": params, "training": training}
        checkpoints = Checkpoints(tmp_path, parts, comm, when=every(100))
        first = checkpoints.load() if loads else 0
        assert first == (10 if loads else 0)
        for step in range(first, 23):
            if step == 10 and not loads:
                training.flush()
                checkpoints.save(step)
                checkpoints.close()
            params.grad.flat[:] = params.flat - np.arange(20.0)
            training.step()
        training.flush()
        return params.flat.tobytes()

    ends = set(run_threads(3, lambda comm: work(comm, loads=False), deadline_s=WAIT_S))
    for size in (3, 2, 4):
        ends.update(run_threads(size, lambda comm: work(comm, loads=True), deadline_s=WAIT_S))
    assert len(ends) == 1
