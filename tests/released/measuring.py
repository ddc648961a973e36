"""States of an ``AutoSGD`` that chooses its own setting, saved at every stage of that choice.

Later releases may measure and choose differently, so only what was chosen before is compared.
"""

from __future__ import annotations

from copy import deepcopy
from pathlib import Path

import numpy as np

from localsgd import Arena, AutoSGD, optim
from localsgd.simulate import simulate
from released import stored

FILE = "measuring.json"
# Before the first review, directly after the first choice, and after that choice was checked.
STOPS = (1, 3, 45)
NETWORKS = {"fast": "10GB/s", "medium": "30kbit/s", "slow": "100bit/s"}


def begin(comm):
    params = Arena({name: np.zeros(128, np.float32) for name in "ab"}, comm)
    return params, AutoSGD(optim.AdamW(params, lr=0.125), synchronous=False)


def train(params, training, until):
    while training.steps < until:
        target = np.arange(params.flat.size) % (3 + training.steps % 4) + training.comm.rank
        params.grad.flat[:] = params.flat - target
        training.step()


def on_link(link, work):
    network = f"host=10GB/s,1us; wan={NETWORKS[link]},1ms"
    return simulate(work, workers=2, step_time_s=1.0, network=network).results


def write(folder: Path) -> None:
    def work(comm):
        params, training = begin(comm)
        found = {}
        for stop in STOPS:
            train(params, training, stop)
            state = {"params": params.flat, "state": training.state_dict(), "line": training.line}
            found[stop] = deepcopy(state)
        return found

    runs = {link: on_link(link, work) for link in NETWORKS}
    samples = {f"{link} {at}": [it[at] for it in runs[link]] for link in runs for at in STOPS}
    stored.write(folder / FILE, samples)


def require_continues(name: str, samples) -> None:
    """Raises AssertionError unless a state keeps its settings, and ends with a round that suits."""
    link, stop = name.split()

    def work(comm):
        (params, training), sample = begin(comm), samples[comm.rank]
        params.flat[:] = sample["params"]
        training.load_state_dict(sample["state"])
        assert (training.steps, training.line) == (int(stop), sample["line"])
        train(params, training, int(stop) + 12)
        assert (training.setting.period is not None) == (link == "slow")
        training.flush()
        return params.flat.copy()

    first, second = on_link(link, work)
    assert first.tobytes() == second.tobytes() != samples[0]["params"].tobytes()
