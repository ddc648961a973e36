"""Draws ``merges.png``: the part of a report about asynchronous merges.

    python docs/pictures/merges.py

Four simulated workers, of which rank 0 takes four times as long for a step.
"""

from __future__ import annotations

import tempfile
from pathlib import Path

import numpy as np

from localsgd import Arena, Communicator, DecoupledDiLoCo, Quorum, Telemetry, optim
from localsgd.operations.telemetry import read_runs, write_page
from localsgd.simulate import Stragglers, simulate

SPEEDS, STEPS = (0.25, 1.0, 1.0, 1.0), 800


def train(comm: Communicator, folder: Path) -> None:
    params = Arena({name: np.zeros(8) for name in "abcd"}, comm)
    quorum = Quorum(3, margin=0.5)
    training = DecoupledDiLoCo(optim.SGD(params, lr=0.1), 8, 2, quorum=quorum, delay=3)
    with Telemetry(folder, training, progress=False):
        for step in range(int(STEPS * SPEEDS[comm.rank])):
            params.grad.flat[:] = params.flat - np.sin(step)
            training.record_samples(16)
            training.step()
        training.flush()


def main() -> None:
    with tempfile.TemporaryDirectory() as name:
        folder = Path(name) / "decoupled"
        simulate(
            lambda comm: train(comm, folder),
            workers=len(SPEEDS),
            hosts=str(len(SPEEDS)),
            network="host=50GB/s,1us",
            step_time_s=0.1,
            speeds=SPEEDS,
            stragglers=Stragglers(0.1, 0.05),
        )
        write_page(read_runs(folder), Path(name) / "page.html", keeps_pictures=True)
        picture = (Path(name) / "page-merges.png").read_bytes()
    Path(__file__).with_name("merges.png").write_bytes(picture)


if __name__ == "__main__":
    main()
