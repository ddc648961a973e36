"""The settings that are compared, each with the bytes of a round in 2 bits every so many steps."""

from __future__ import annotations

from benchmarks.tasks.task import Task
from localsgd.tuning import Inner, Setting, with_momentum
from localsgd.tuning.forecast import fewest_bits
from localsgd.tuning.hyperparameters import BETA1, SHORTEST_PERIOD

_KINDS: dict[str, Inner] = {"adam": "adam", "rmsprop": "adam", "muon": "muon", "sgd": "sgd"}


def plain(task: Task, workers: int, period: int) -> Setting:
    """Plain averaging."""
    return Setting(period, 2)


def fixed(task: Task, workers: int, period: int) -> Setting:
    """The same numbers for any workers, tuned on one small GPT: AutoSGD of version 0.1.0."""
    if task.inner == "muon":
        return Setting(period, 2, outer_momentum=0.6 if period > 24 else 0.5, lr_factor=0.6)
    if task.inner == "adam":
        return Setting(period, 2, outer_momentum=0.75, lr_factor=0.45, beta1=0.5)
    return Setting(period, 2)


def automatic(task: Task, workers: int, period: int) -> Setting:
    """What AutoSGD uses, with blocking rounds."""
    kind = _KINDS.get(task.inner, "other") if task.beta1 > BETA1 else "other"
    momentum = 0.0 if task.inner == "rmsprop" else task.beta1
    rounds = at_equal_bytes(workers, period, kind)
    return with_momentum(rounds, kind, workers=workers, momentum=momentum)


def at_equal_bytes(hosts: int, period: int, kind: Inner) -> Setting:
    """The rounds that AutoSGD prefers among those with at most these bytes."""
    is_direct = fewest_bits(hosts) == 1
    if kind == "sgd":
        return Setting(2 * period, 4, direct=is_direct)
    two_bits = Setting(period, 2, direct=is_direct)
    if not is_direct:
        return two_bits
    one_bit = Setting(max(SHORTEST_PERIOD, period * hosts // 4), 1, direct=True)
    return min(two_bits, one_bit, key=lambda setting: setting.severity)
