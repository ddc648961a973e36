"""How much of DDP's progress a step makes with each setting; benchmarks/results.md measures it."""

from __future__ import annotations

import numpy as np

from localsgd.tuning.setting import Setting

_OF_GRADIENTS = {None: 1.0, 8: 1.0, 4: 0.98, 2: 0.95}
# By workers and period. The first column is from pretrained models, and the others fall from it as
# they do for tiny ones.
_OF_LOCAL_STEPS = {
    2: {8: 0.88, 32: 0.86, 128: 0.82},
    4: {8: 0.70, 32: 0.56, 128: 0.42},
    16: {8: 0.53, 32: 0.34, 128: 0.17},
}


def efficiency(setting: Setting, workers: int) -> float:
    """The steps that DDP needs for a loss, divided by those that this setting is expected to need.

    Args:
        workers: those that take local steps; ranks that average their gradients count as one.
    """
    if setting.period is None:
        return _OF_GRADIENTS[setting.bits]
    rows = {count: _between(row, setting.period) for count, row in _OF_LOCAL_STEPS.items()}
    return _between(rows, workers)


def _between(table: dict[int, float], key: int) -> float:
    """Rounded, so that hosts with different processors decide alike."""
    return round(float(np.interp(np.log(key), np.log([*table]), [*table.values()])), 4)
