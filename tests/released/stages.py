"""States of an ``AutoSGD`` whose link changes, saved whenever its choice has moved on.

Unlike in ``measuring.py``, the model is a matrix, so gradients in 4 and 2 bits are tried, too.
"""

from __future__ import annotations

from copy import deepcopy
from pathlib import Path

import numpy as np

from localsgd import Arena, AutoSGD, optim
from localsgd.simulate import simulate
from released import stored
from released.measuring import train

FILE = "stages.json"
# Each training is resumed on its next link after so many steps.
STEPS = 100
LINKS = (("12kbit/s",), ("400bit/s", "10GB/s"))


def begin(comm, samples):
    params = Arena({"w": np.zeros((32, 32), np.float32)}, comm)
    training = AutoSGD(optim.SGD(params, lr=0.125), synchronous=False)
    if samples is not None:
        params.flat[:] = samples[comm.rank]["params"]
        training.load_state_dict(samples[comm.rank]["state"])
    return params, training


def on_link(link, work):
    network = f"host=10GB/s,1us; wan={link},1ms"
    return simulate(work, workers=2, step_time_s=1.0, network=network).results


def samples_on(link, start):
    """The samples of all ranks after each step."""

    def work(comm):
        params, training = begin(comm, start)
        samples = []
        for step in range(training.steps, training.steps + STEPS + 1):
            train(params, training, step)
            sample = {"params": params.flat, "state": training.state_dict(), "line": training.line}
            samples.append(deepcopy(sample))
        return samples

    return [*map(list, zip(*on_link(link, work), strict=True))]


def stage_of(sample):
    averager = sample["state"]["averager"]
    reviews = averager["reviews"]
    is_settled = reviews["clock"]["pace_s"] > 0
    return sample["line"], averager["switch"], reviews["chosen"], is_settled


def write(folder: Path) -> None:
    by_stage = {}
    for links in LINKS:
        samples = None
        for link in links:
            steps = samples_on(link, samples)
            for samples in steps:
                name = f"{link} {samples[0]['state']['step']}"
                by_stage.setdefault(stage_of(samples[0]), (name, samples))
    stored.write(folder / FILE, dict(by_stage.values()))


def require_continues(name: str, samples) -> None:
    """Raises AssertionError unless a state keeps its step and settings, and trains."""
    link, step = name.split()

    def work(comm):
        params, training = begin(comm, samples)
        assert (training.steps, training.line) == (int(step), samples[comm.rank]["line"])
        train(params, training, int(step) + 12)
        training.flush()
        return params.flat.copy()

    first, second = on_link(link, work)
    assert first.tobytes() == second.tobytes() != samples[0]["params"].tobytes()
