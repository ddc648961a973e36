"""The trainings of ``trainings.py`` with a parameter that is frozen when their state is saved.

    PYTHONPATH=tests .venv-frameworks/bin/python -m released.freezing tests/released/NAME

writes the samples of the imported release.
"""

from __future__ import annotations

import sys
from pathlib import Path

from released import trainings, write_samples

FILE = "frozen.json"
_AVERAGERS = (
    *("outer Adam", "top-k between hosts", "directional", "dynamic, outer SGD", "low rank"),
    *("sparse", "streaming", "overlapped", "elastic", "noloco", "choco"),
)
# With the step from which the first parameter is frozen. The others would make other fragments.
NAMES = [
    *(f"{name} @4" for name in (*_AVERAGERS, *trainings.METHODS) if "bfloat16" not in name),
    *(f"{name} @1" for name in ("DiLoCo", "StreamingDiLoCo", "DecoupledDiLoCo")),
]


class Worker(trainings.Worker):
    def __init__(self, name, comm):
        name, _, step = name.partition(" @")
        super().__init__(name, comm)
        self._frozen_from = int(step)

    def take_steps(self, steps):
        for step in steps:
            self._freeze(step)
            super().take_steps(range(step, step + 1))

    def load(self, state):
        self._freeze(trainings.SAVED_AFTER)
        super().load(state)

    def _freeze(self, step):
        group = self.training.optim.param_groups[0]
        if step >= self._frozen_from:
            group["params"] = [name for name in group["params"] if name != "a"]


if __name__ == "__main__":
    write_samples.write_states(Path(sys.argv[1]) / FILE, NAMES, Worker)
