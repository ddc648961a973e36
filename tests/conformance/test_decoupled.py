"""Decoupled rounds on every backend and layout: streaming DiLoCo on time, and replays."""

from __future__ import annotations

import hashlib
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from localsgd import (
    Arena,
    Communicator,
    DecoupledDiLoCo,
    Quorum,
    optim,
)
from support.backends import Workers
from support.on_time import require_streaming


def parameters(comm: Communicator) -> Arena:
    values = {name: np.arange(n, dtype=np.float32) for name, n in (("a", 3), ("b", 5), ("c", 2))}
    return Arena(values, comm)


def test_on_time_it_is_streaming_diloco(workers: Workers) -> None:
    def body(comm: Communicator) -> None:
        require_streaming(comm, parameters(comm), parameters(comm), period=6, delay=4, mixing=0.25)

    workers.run(body)


def test_a_run_and_its_replay_end_on_every_rank_at_the_same_model(
    workers: Workers, tmp_path_factory: pytest.TempPathFactory
) -> None:
    """Each rank makes a folder, and all use that of rank 0; ranks take unequal numbers of steps."""
    made = str(tmp_path_factory.mktemp("run"))

    def body(comm: Communicator) -> None:
        folder = Path(comm.collect(made)[0])
        digests, given = list[str](), dict[str, Any]()
        for option in ("log", "replay"):
            arena, given = parameters(comm), {option: folder}
            training = DecoupledDiLoCo(
                optim.SGD(arena, lr=0.05, momentum=0.5),
                4,
                2,
                quorum=Quorum(1),
                staleness=10**6,
                comm=comm,
                **given,
            )
            for number in range(20 + 5 * comm.rank):
                arena.grad.flat[:] = arena.flat - np.sin(number + comm.rank)
                training.step()
            training.flush()
            digests.append(hashlib.sha256(arena.flat.tobytes()).hexdigest())
        assert len({digest for all_of in comm.collect(digests) for digest in all_of}) == 1

    workers.run(body)
