"""The settings that are compared, each with the bytes of a round in 2 bits every so many steps."""

from __future__ import annotations

from benchmarks.tasks.task import Task
from localsgd.auto.rule import BETA1, fewest_bits
from localsgd.tuning import Inner, Setting, with_momentum

_KINDS: dict[str, Inner] = {"adam": "adam", "rmsprop": "adam", "muon": "muon", "sgd": "sgd"}


def plain(task: Task, workers: int, period: int) -> Setting:
    """Plain averaging."""
    return Setting(period, 2)


def fixed(task: Task, workers: int, period: int) -> Setting:
    """The same numbers for any workers, tuned on the race's GPT: AutoSGD of commit 5cfa8ccd."""
    if task.inner == "muon":
        return Setting(period, 2, outer_momentum=0.6 if period > 24 else 0.5, lr_factor=0.6)
    if task.inner == "adam":
        return Setting(period, 2, outer_momentum=0.75, lr_factor=0.45, beta1=0.5)
    return Setting(period, 2)


def automatic(task: Task, workers: int, period: int) -> Setting:
    """What AutoSGD uses, with blocking rounds."""
    kind = _KINDS.get(task.inner, "other") if task.beta1 > BETA1 else "other"
    return with_momentum(at_equal_bytes(workers, period), kind, workers=workers)


def at_equal_bytes(hosts: int, period: int) -> Setting:
    """The rounds of AutoSGD with at most those bytes, and at least 8 steps apart."""
    if fewest_bits(hosts) == 2:
        return Setting(period, 2)
    shorter = period * hosts // 4
    return Setting(shorter, 1, direct=True) if shorter >= 8 else Setting(period, 2, direct=True)
